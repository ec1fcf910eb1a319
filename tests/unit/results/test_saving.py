"""Folders of results have one writer at a time, and a full disk costs no result."""

from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.results.saving import is_saved, lock_directory, try_save
from emucoll.harness.results.schema import RunResult


def test_a_second_writer_is_refused_until_the_first_has_ended(tmp_path: Path) -> None:
    with (
        lock_directory(tmp_path / "out"),
        pytest.raises(UsageError, match="Choose another --out"),
        lock_directory(tmp_path / "out"),
    ):
        pass
    with lock_directory(tmp_path / "out"), lock_directory(tmp_path / "another"):
        assert list((tmp_path / "out").iterdir()) == []


def test_a_failed_save_gives_a_warning() -> None:
    def save() -> None:
        raise UsageError("No space left on device")

    result = RunResult(ok=True, exit_code=0)
    assert is_saved(result)
    assert not try_save(result, save)
    assert not is_saved(result)
    assert not result.ok
    assert result.error is not None
    assert result.error.what == "No space left on device"
