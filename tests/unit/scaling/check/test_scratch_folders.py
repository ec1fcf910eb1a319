"""The temporary folders of killed checks are removed, and no others."""

import os
import tempfile
from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.scaling.check.checkouts import scratch_folders
from emucoll.harness.scaling.check.checkouts.scratch_folders import scratch_folder
from tests.repositories import write

PREFIX = "emucoll-test-"


@pytest.fixture(autouse=True)
def temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


def abandoned() -> Path:
    """Return a folder as a killed process leaves it."""
    with scratch_folder(PREFIX) as folder:
        pass
    assert not folder.exists()
    write(folder, {"code/mine.py": ""})
    return folder


def test_folders_of_killed_checks_are_removed_and_those_of_running_ones_are_not() -> None:
    with scratch_folder(PREFIX) as used:
        write(used, {"mine.py": ""})
        left = abandoned()
        with scratch_folder(PREFIX):
            assert (left.exists(), (used / "mine.py").exists()) == (False, True)


def test_a_folder_that_is_not_locked_yet_stays() -> None:
    with scratch_folder(PREFIX) as new:
        pass
    new.mkdir()
    with scratch_folder(PREFIX):
        assert new.exists()


def test_a_folder_of_another_host_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(scratch_folders, "kernel_id", lambda: "another-host")
        theirs = abandoned()
    with scratch_folder(PREFIX):
        assert theirs.exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a folder away")
def test_a_folder_of_another_user_stays() -> None:
    theirs = abandoned()
    os.chown(theirs, 12345, 12345)
    with scratch_folder(PREFIX):
        assert theirs.exists()


def test_a_link_is_not_followed(tmp_path: Path) -> None:
    link = abandoned()
    link.symlink_to(link.rename(tmp_path / "data"))
    with scratch_folder(PREFIX):
        assert (tmp_path / "data/code/mine.py").exists()


def test_an_unusable_place_is_a_usage_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    with pytest.raises(UsageError, match="cannot make a temporary folder"), scratch_folder(PREFIX):
        pass
