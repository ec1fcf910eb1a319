"""Commands for the tests of this folder."""

from pathlib import Path

import pytest

from tests.cli.command import Commands


@pytest.fixture
def emucoll(tmp_path: Path) -> Commands:
    """Starts commands, and lets none outlive its test."""
    return Commands(tmp_path)


@pytest.fixture(scope="module")
def emucoll_once(tmp_path_factory: pytest.TempPathFactory) -> Commands:
    """Starts commands whose results several tests of a module look at."""
    return Commands(tmp_path_factory.mktemp("shared"))


@pytest.fixture
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty state folder, in which the test's commands keep their history."""
    monkeypatch.setenv("EMUCOLL_STATE", str(tmp_path / "state"))
    monkeypatch.delenv("EMUCOLL_HISTORY")
    return tmp_path / "state"
