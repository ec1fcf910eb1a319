"""The changes with which the long tests try `emucoll check` still fit the source."""

from pathlib import Path

from tests.scale.test_check import HARMLESS, REGRESSIONS


def test_each_edit_finds_its_place(repository: Path) -> None:
    edits = [*(edit for edit, _ in REGRESSIONS.values()), *HARMLESS.values()]
    stale = [edit for edit in edits if edit.before not in (repository / edit.file).read_text()]
    assert not stale
