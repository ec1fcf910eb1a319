"""Files that cannot be read, and why."""

from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.spec.text_files import is_file, is_folder, read_text


def test_files_and_folders_are_distinguished(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("mine")
    assert is_file(tmp_path / "file")
    assert is_folder(tmp_path)
    for nothing in ("none", "file/below", "none/below"):
        assert not is_file(tmp_path / nothing)
        assert not is_folder(tmp_path / nothing)


def test_a_failing_stat_reports_its_reason(tmp_path: Path) -> None:
    """A link to itself stands for a folder that may not be read: root may read them all."""
    (tmp_path / "loop").symlink_to("loop")
    with pytest.raises(UsageError, match=r"cannot read .*Too many levels"):
        is_file(tmp_path / "loop" / "result.json")
    with pytest.raises(UsageError, match=r"cannot read .*File name too long"):
        is_folder("x" * 300)


@pytest.mark.parametrize(
    ("name", "why"),
    [("none", "No such file"), ("", "Is a directory"), ("a\0b", "null byte"), ("loop", "levels")],
)
def test_a_text_that_cannot_be_read(tmp_path: Path, name: str, why: str) -> None:
    (tmp_path / "loop").symlink_to("loop")
    with pytest.raises(UsageError, match=f"^mine: .*{why}"):
        read_text(f"{tmp_path}/{name}", "mine")
