"""Folders of results have one writer at a time, and a full disk costs no result."""

from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.results.saving import is_saved, lock_directory, recover_directory, try_save
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.storage import prepare_directory

EARLIER = '{"schema": "emucoll.run/1"}'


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


@pytest.mark.parametrize(
    ("new_result", "expected"),
    [
        (None, {"result.json": EARLIER, "report.html": "emucoll"}),
        ('{"error": {"code": "hang"}}', {"result.json": '{"error": {"code": "hang"}}'}),
        (
            '{"error": {"code": "interrupted"}}',
            {
                "result.json": EARLIER,
                "report.html": "emucoll",
                "interrupted/result.json": '{"error": {"code": "interrupted"}}',
            },
        ),
    ],
)
@pytest.mark.parametrize("was_killed_before", [False, True])
def test_only_a_complete_result_replaces_an_earlier_one(
    tmp_path: Path, new_result: str | None, expected: dict[str, str], was_killed_before: bool
) -> None:
    (tmp_path / "result.json").write_text(EARLIER)
    (tmp_path / "report.html").write_text("emucoll")
    if was_killed_before:
        prepare_directory(tmp_path)
    with lock_directory(tmp_path):
        prepare_directory(tmp_path)
        assert not (tmp_path / "result.json").exists()  # scripts wait for this file
        if new_result is not None:
            (tmp_path / "result.json").write_text(new_result)
    files = (path for path in tmp_path.rglob("*") if path.is_file())
    assert {str(path.relative_to(tmp_path)): path.read_text() for path in files} == expected
    assert not list(tmp_path.glob(".*"))


@pytest.mark.parametrize("name", ["result.json", "report.html", "largest-run/samples.json"])
def test_a_file_of_the_users_is_not_taken_for_an_earlier_result(tmp_path: Path, name: str) -> None:
    (file := tmp_path / name).parent.mkdir(exist_ok=True)
    file.write_text('{"accuracy": 0.9}')
    with pytest.raises(UsageError, match="is not from emucoll"), lock_directory(tmp_path):
        prepare_directory(tmp_path)
    assert file.read_text() == '{"accuracy": 0.9}'


def test_a_report_of_the_users_is_not_removed_with_the_result_beside_it(tmp_path: Path) -> None:
    (tmp_path / "result.json").write_text(EARLIER)
    (tmp_path / "report.html").write_text("mine")
    with pytest.raises(UsageError, match=r"report\.html' is not from emucoll"):
        prepare_directory(tmp_path)


def test_an_earlier_result_comes_back_once_its_killed_successor_has_gone(tmp_path: Path) -> None:
    (tmp_path / "result.json").write_text(EARLIER)
    with lock_directory(tmp_path):
        prepare_directory(tmp_path)
        recover_directory(tmp_path)
        assert not (tmp_path / "result.json").exists()
    prepare_directory(tmp_path)  # and nothing settles it
    recover_directory(tmp_path)
    assert (tmp_path / "result.json").read_text() == EARLIER
