"""`--leave`, `diagnose`, `lab`, and two real jobs beside each other, by the command."""

import json
import shutil
from pathlib import Path

import pytest

from tests.cli.command import Commands

RUN = "run -np 24 --plan pytorch-2.15 --world virtual --cluster ethernet-64"


@pytest.mark.parametrize(
    ("words", "verdict", "ranks"),
    [
        ("run -np 8 --plan nccl-2.32.7 --inject rank=3:raise", "hang", [3]),
        (f"{RUN} --groups tp=4,dp=6", "healthy", []),
        (f"{RUN} --inject rank=0:never-start", "hang", [0]),
        (f"{RUN} --inject rank=5:crash@7ms", "hang", [5]),
        (f"{RUN} --inject host=1:dead@7ms --ranks-per-host 7,2,8", "hang", [7, 8]),
        (
            "ft run --replicas 3 --ranks-per-replica 2 --steps 9 --world virtual "
            "--inject replica=1:kill@step7",
            "hang",
            [2, 3],
        ),
    ],
)
def test_what_a_run_leaves_is_diagnosed(
    words: str, verdict: str, ranks: list[int], emucoll: Commands, tmp_path: Path
) -> None:
    emucoll(*words.split(), "--leave", tmp_path / "job")
    answer = json.loads((tmp_path / "job" / "answer.json").read_text())
    packed = shutil.make_archive(str(tmp_path / "packed"), "gztar", tmp_path / "job")
    found = emucoll("diagnose", packed, "--json").document
    assert (answer["verdict"], answer["ranks"]) == (verdict, ranks)
    assert (found["verdict"], [r for each in found["culprits"] for r in each["ranks"]]) == (
        verdict,
        ranks,
    )


def test_a_good_day_beside_a_bad_one(emucoll: Commands, tmp_path: Path) -> None:
    good, bad = tmp_path / "good", tmp_path / "bad"
    emucoll(*RUN.split(), "--leave", good)
    emucoll(*RUN.split(), "--leave", bad, "--start-skew", "ranks:9=5s")
    found = emucoll("compare", good, bad, "--json").document
    verdicts = {row["metric"]: row["verdict"] for row in found["rows"]}
    assert (verdicts["bootstrap"], verdicts["allgathers"]) == ("worse", "same")
    assert [each["rank"] for each in found["ranks"] if each["candidate_s"] < 1] == [9]
    assert found["troubles"][0]["what"].startswith("in the candidate, ")
    of_one_job = sorted((good / "logs").iterdir())[:2]
    assert emucoll("compare", *of_one_job, "--json").document["ranks"] == []
    assert "is not empty" in emucoll(*RUN.split(), "--leave", good, "--json").error["what"]


def test_text_stays_text(emucoll: Commands, tmp_path: Path) -> None:
    log, page, markdown = (tmp_path / name for name in ("log", "page.html", "page.md"))
    log.write_text("wait timeout after 5ms, keys: <u id=x>[a](b)\x1b[2J\n")
    ended = emucoll("diagnose", log, "--html", page, "--markdown", markdown)
    assert b"<u id=x>[a](b)\\x1b[2J" in b" ".join(ended.out.split())
    assert "&lt;u id=x&gt;" in page.read_text() and "<u id=x>" not in page.read_text()
    assert not set("<[\x1b") & set(markdown.read_text())


def test_a_folder_of_something_else(emucoll: Commands, repository: Path) -> None:
    ended = emucoll("diagnose", repository / "profiles" / "clusters", "--json")
    assert (ended.exit_code, {each["kind"] for each in ended.document["read"]}) == (2, {"other"})
    assert "TORCH_FR_BUFFER_SIZE" in ended.error["next"]


def test_commands_are_scored(emucoll: Commands) -> None:
    outcomes = {
        "emucoll": ["right", "right"],
        "sh -c 'echo 0-63'": ["wrong", "wrong"],
        "sh -c 'echo 0-63?'": ["unsure", "wrong"],
        "test -d {folder}/dumps": ["unsure", "right"],
        "cat {folder}/answer.json": ["failed", "failed"],
    }
    flags = (f"--detector={each}" for each in outcomes)
    trials = emucoll("lab", "--seeds", 1, "--sets", "whole,healthy", *flags, "--json").document[
        "trials"
    ]
    assert {
        name: [each["outcome"] for each in trials if each["detector"] == name] for name in outcomes
    } == outcomes
