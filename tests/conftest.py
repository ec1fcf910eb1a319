"""What every test may ask for, and how hypothesis behaves on a shared machine.

Nothing here starts anything.
"""

import gc
import json
import os
import signal
import sys
from collections import defaultdict
from collections.abc import Generator, Iterator
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from emucoll.sharing.reuse import USERS_MODULES
from tests import parts

# Started in the background, tests inherit that Ctrl-C (a shell's &) or SIGHUP (nohup) is ignored,
# and so would the commands whose reaction to these signals they test.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    # Unlike SIG_IGN, a handler is not inherited by the programs that tests start.
    signal.signal(signal.SIGHUP, lambda *_: None)

# The commands of tests neither add to the developer's history nor read it.
os.environ.update(EMUCOLL_HISTORY="off", EMUCOLL_STATE=os.devnull)

collect_ignore = ["released"]
"""Tests of users are among what is there: `cli/test_released.py` runs them."""
SLOW_DIRECTORIES = ("tests/scale/", "tests/interop/", "tests/cluster/", "tests/install/")
"""`make test` does not look into these."""
LONGEST_TESTS = (
    "tests/scale/test_planted.py",
    "tests/scale/test_slow_examples.py",
    "tests/install/",
    "tests/interop/",
    "tests/unit/scaling/profile/",
)
SAMPLE_STEP = 5
"""Few parameters have five values, so the sample of a product varies all of its parameters."""
SLOW_TIER_TIMEOUT_S = 1200
"""Ends a test that hangs. On a slow machine, and beside three others, some need several minutes."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", metavar="K/N", help="Run only the K-th of N parts of the tests.")


@pytest.hookimpl(tryfirst=True)  # so that hypothesis applies its own options to this profile
def pytest_configure(config: pytest.Config) -> None:
    """Make the property tests draw the same examples in every run, or those of the given seed."""
    settings.register_profile(
        "shared",
        derandomize=config.getoption("hypothesis_seed") is None,  # it would override the seed
        database=None,
        print_blob=True,
        # Examples share cores with running ranks: how long one takes says nothing about it.
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
    )
    settings.load_profile("shared")
    # Hypothesis also draws the constants of the modules that happen to be imported, and has no
    # setting against that. The examples would depend on which tests a process has run before.
    patch = pytest.MonkeyPatch()
    patch.setattr(providers, "is_local_module_file", lambda _path: False)
    config.add_cleanup(patch.undo)


def _keep_part(config: pytest.Config, items: list[pytest.Item], part: str) -> None:
    """All collected tests are divided, so a part has the same files whichever tier is selected."""
    number, _, count = part.partition("/")
    if not (number.isdigit() and count.isdigit() and 1 <= int(number) <= int(count)):
        raise pytest.UsageError(f"there is no part {number} of {count}")
    files = {item: item.nodeid.partition("::")[0] for item in items}
    seconds = json.loads(parts.DURATIONS.read_text())
    wanted = parts.divide(set(files.values()), int(count), seconds)[int(number) - 1]
    kept = {item for item in items if files[item] in wanted}
    config.hook.pytest_deselected(items=[item for item in items if item not in kept])
    items[:] = [item for item in items if item in kept]


def _has_slow_tier(item: pytest.Item) -> bool:
    return any(item.get_closest_marker(tier) for tier in ("ci", "full"))


def _leave_most_cases_to_next_tier(items: list[pytest.Item]) -> None:
    """Mark all but a sample of the cases of each test that is marked `sampled`."""
    cases = defaultdict(list)
    for item in items:
        if item.get_closest_marker("sampled") and not item.get_closest_marker("full"):
            if any(mark.name == "ci" for mark in item.callspec.marks):
                continue  # a quick test has chosen the tier of this case
            next_tier = "full" if item.get_closest_marker("ci") else "ci"
            cases[item.nodeid.partition("[")[0], next_tier].append(item)
    for (_, next_tier), cases_of_test in cases.items():
        for number, item in enumerate(cases_of_test):
            if number % SAMPLE_STEP:
                item.add_marker(next_tier)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Modules and collected tests stay to the end, so the garbage collector need not search them,
    neither now nor during the tests. What tests leave behind is collected as usual.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()  # so that what an import has leaked is still reported
        gc.freeze()
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Refuse a test without a tier that `make test` would not find, or would run beside others."""
    _leave_most_cases_to_next_tier(items)
    for item in items:
        has_tier = _has_slow_tier(item)
        is_slow = item.nodeid.startswith(SLOW_DIRECTORIES) or item.get_closest_marker("alone")
        if is_slow and not has_tier:
            raise pytest.UsageError(f"{item.nodeid} needs the marker `ci` or `full`")
        if has_tier and item.get_closest_marker("timeout") is None:
            item.add_marker(pytest.mark.timeout(SLOW_TIER_TIMEOUT_S))
    if part := config.getoption("part"):
        _keep_part(config, items, part)
    # The longest tests start first, or all other processes would wait for them at the end.
    items.sort(key=lambda item: not item.nodeid.startswith(LONGEST_TESTS))


def pytest_collection_finish(session: pytest.Session) -> None:
    """Hide the test modules until their turn. To a run of a program they are the user's code, which
    it searches for functions to replace. With hundreds of them, that takes longer than a small run.
    """
    for module in {item.module for item in session.items if isinstance(item, pytest.Function)}:
        sys.modules.pop(module.__name__, None)


@pytest.fixture(scope="module", autouse=True)
def visible_module(request: pytest.FixtureRequest) -> Iterator[None]:
    """Let runs find the programs and algorithms that the current test module defines."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, request.module.__name__, request.module)
        yield


@pytest.fixture(scope="module", autouse=True)
def forget_users_modules() -> Iterator[None]:
    """Every job examines all the users' code that its process has loaded. Without this, a test
    would take longer the more designs the tests before it have written.
    """
    with mock.patch.dict(USERS_MODULES):
        yield


@pytest.fixture(scope="session")
def repository() -> Path:
    """The checkout's top folder."""
    return Path(__file__).resolve().parent.parent
