"""A pytest plugin that runs the tests that a file lists, in the order of that list."""

from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add `--tests-in`."""
    parser.addoption("--tests-in", type=Path, help="A file with the id of a test on each line.")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the listed tests. pytest's own arguments would not keep their order."""
    by_id = {item.nodeid: item for item in items}
    listed = config.getoption("tests_in").read_text().splitlines()
    items[:] = [by_id[test] for test in listed if test in by_id]


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Replace the list with the test that begins, so that the caller can tell which one failed."""
    item.config.getoption("tests_in").write_text(item.nodeid)
