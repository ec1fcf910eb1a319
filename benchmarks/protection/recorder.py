"""A pytest plugin that records the lines that each test executes, in all of its processes.

    EMUCOLL_COVERAGE=build/coverage make test PYTEST_ARGS="-p benchmarks.protection.recorder"

Each process that runs tests writes a file of its own in `$EMUCOLL_COVERAGE`.
"""

import marshal
import os
import pickle
import shutil
import sys
import sysconfig
import tempfile
import time
import zlib
from collections.abc import Generator
from pathlib import Path

import pytest

from benchmarks.protection import line_monitor
from benchmarks.protection.recording import Entry, LineTable


def pytest_configure() -> None:
    """Install the monitor, since tests start processes in other folders and with other paths."""
    if "PYTEST_XDIST_WORKER" not in os.environ:
        packages = Path(sysconfig.get_path("purelib"))
        shutil.copy(line_monitor.__file__, packages / "emucoll_line_monitor.py")
        start = "import emucoll_line_monitor as monitor; monitor.start_if_recording()\n"
        (packages / "emucoll_line_monitor.pth").write_text(start)


class _Recorder:
    """Empties the table after each phase of a test, and stores what it held."""

    def __init__(self, table_path: Path) -> None:
        layout = LineTable()
        table_path.write_bytes(bytes(layout.size))
        Path(f"{table_path}.starts").write_bytes(marshal.dumps(layout.starts_by_import_path()))
        self._table = line_monitor.start(str(table_path))
        self._file = Path(os.environ["EMUCOLL_COVERAGE"]).resolve() / f"{os.getpid()}.lines"
        self._file.parent.mkdir(parents=True, exist_ok=True)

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
        marks, self._table[:] = self._table[:], bytes(len(self._table))
        if 1 in marks:
            with self._file.open("ab") as file:
                pickle.dump(Entry(label, time.monotonic() - began_s, zlib.compress(marks, 1)), file)


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop(session: pytest.Session) -> Generator[None, object, object]:
    """Record while the tests run. Any earlier, xdist's workers would share one table."""
    # emucoll keeps the user's code from changing files, but not from sharing memory.
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        table_path = Path(folder, "table")
        session.config.pluginmanager.register(_Recorder(table_path))
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(line_monitor.TABLE_VARIABLE, str(table_path))
            return (yield)
