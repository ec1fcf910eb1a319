"""A pytest plugin that records the lines that each test executes, in all of its processes.

    EMUCOLL_COVERAGE=build/coverage make test PYTEST_ARGS="-p benchmarks.protection.recorder"

Each process that runs tests writes a file of its own in `$EMUCOLL_COVERAGE`.
"""

import ctypes
import marshal
import os
import pickle
import shutil
import sys
import sysconfig
import time
import zlib
from collections.abc import Generator
from pathlib import Path

import pytest

from benchmarks.protection import line_monitor
from benchmarks.protection.recording import Entry, LineTable

_IPC_PRIVATE = _IPC_RMID = 0


def pytest_configure() -> None:
    """Install the monitor, since tests start processes in other folders and with other paths."""
    if "PYTEST_XDIST_WORKER" not in os.environ:
        packages = Path(sysconfig.get_path("purelib"))
        shutil.copy(line_monitor.__file__, packages / "emucoll_line_monitor.py")
        start = "import emucoll_line_monitor as monitor; monitor.start_if_recording()\n"
        (packages / "emucoll_line_monitor.pth").write_text(start)


class _Recorder:
    """Empties the table after each phase of a test, and stores what it held."""

    def __init__(self, description: Path) -> None:
        layout, libc = LineTable(), ctypes.CDLL(None)
        table_id = libc.shmget(_IPC_PRIVATE, ctypes.c_size_t(layout.size), 0o600)
        starts = layout.starts_by_import_path()
        description.write_bytes(marshal.dumps((table_id, layout.size, starts)))
        self._table = line_monitor.start(str(description))
        libc.shmctl(table_id, _IPC_RMID, None)  # Linux keeps it until its last process has ended
        self._file = description.with_suffix(".lines")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> Generator[None]:
        """Attribute the work of fixtures to the file, since other tests may share their results."""
        yield from self._record(item.nodeid.partition("::")[0])

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Generator[None]:
        """Attribute the work of a test to that test."""
        yield from self._record(item.nodeid)

    def _record(self, label: str) -> Generator[None]:
        sys.monitoring.restart_events()
        began_s = time.monotonic()
        yield  # nothing is stored of a test that fails or is skipped
        marks, self._table[:] = bytes(self._table), bytes(len(self._table))
        if 1 in marks:
            with open(self._file, "ab") as file:  # a test may have replaced `Path.open`
                pickle.dump(Entry(label, time.monotonic() - began_s, zlib.compress(marks, 1)), file)


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop(session: pytest.Session) -> Generator[None, object, object]:
    """Record while the tests run. Any earlier, xdist's workers would share one table."""
    description = Path(os.environ["EMUCOLL_COVERAGE"]).resolve() / f"{os.getpid()}.table"
    description.parent.mkdir(parents=True, exist_ok=True)
    session.config.pluginmanager.register(_Recorder(description))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(line_monitor.TABLE_VARIABLE, str(description))
        return (yield)
