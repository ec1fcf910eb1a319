"""A pytest plugin that records the branches that each test covers, in all of its processes.

    EMUCOLL_COVERAGE=build/coverage make test PYTEST_ARGS="-p benchmarks.protection.recorder"

Each process that runs tests gets a directory of its own in `$EMUCOLL_COVERAGE`. Its own data is
labelled with the test. The processes that a test starts write a file each when they end, and
`timeline.jsonl` says which test was running then.
"""

import json
import os
import shutil
import sys
import sysconfig
import time
from collections.abc import Generator
from pathlib import Path

import coverage
import pytest

_DIRECTORY = Path(os.environ["EMUCOLL_COVERAGE"]).resolve() / str(os.getpid())
_DIRECTORY.mkdir(parents=True)
# Tests start processes in other directories and with other paths, so it has to be installed.
_FORKS_PLUGIN = Path(sysconfig.get_path("purelib"), "emucoll_coverage_forks.py")
if "PYTEST_XDIST_WORKER" not in os.environ:
    shutil.copy(Path(__file__).with_name("forks.py"), _FORKS_PLUGIN)
_SETTINGS = _DIRECTORY / "settings.ini"
_SETTINGS.write_text(f"""\
[run]
branch = true
parallel = true
concurrency = greenlet, thread
patch = _exit
plugins = {_FORKS_PLUGIN.stem}
data_file = {_DIRECTORY}/data
include = {Path.cwd()}/emucoll/*, {Path.cwd()}/harness/*
disable_warnings = no-data-collected
""")
# It starts on import, because pytest imports emucoll's own plugin before it calls any hook.
_coverage = coverage.Coverage(config_file=str(_SETTINGS))
_coverage.start()
_TRACER = sys.gettrace()


def pytest_collection() -> None:
    """Let child processes record too. Any earlier, xdist's workers would share one directory."""
    os.environ["COVERAGE_PROCESS_START"] = str(_SETTINGS)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None]:
    """Attribute the work of fixtures to the file, since other tests may share their results."""
    yield from _record(item.nodeid.partition("::")[0])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    """Attribute the work of a test to that test."""
    yield from _record(item.nodeid)


def _record(label: str) -> Generator[None]:
    sys.settrace(_TRACER)  # the tests of the profiler replace it
    _coverage.switch_context(label)
    entry = {"label": label, "began": time.time(), "skipped": False}
    try:
        yield
    except pytest.skip.Exception:
        entry["skipped"] = True
        raise
    finally:
        with (_DIRECTORY / "timeline.jsonl").open("a") as timeline:
            print(json.dumps(entry | {"ended": time.time()}), file=timeline)


def pytest_unconfigure() -> None:
    """Save the data of this process."""
    _coverage.stop()
    _coverage.save()
