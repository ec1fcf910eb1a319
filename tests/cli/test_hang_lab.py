"""`--leave`, `diagnose`, `lab`, and two real jobs beside each other, by the command."""

import json
import os
import shutil
from pathlib import Path

import msgspec
import pytest

from emucoll.harness.diagnosis.lab.schema import LabResult
from emucoll.harness.diagnosis.lab.torchrun_plans import sample_plan
from tests.cli.command import Commands
from tests.cli.in_process import in_process

RUN = "run -np 24 --plan pytorch-2.15 --world virtual --cluster ethernet-64"


@pytest.mark.sampled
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


def test_a_good_day_beside_a_bad_one(tmp_path: Path) -> None:
    good, bad = tmp_path / "good", tmp_path / "bad"
    in_process(*RUN.split(), "--leave", good)
    in_process(*RUN.split(), "--leave", bad, "--start-skew", "ranks:9=5s")
    found = in_process("compare", good, bad, "--json").document
    verdicts = {row["metric"]: row["verdict"] for row in found["rows"]}
    assert (verdicts["bootstrap"], verdicts["allgathers"]) == ("worse", "same")
    assert [each["rank"] for each in found["ranks"] if each["candidate_s"] < 1] == [9]
    assert found["troubles"][0]["what"].endswith("in the candidate.")
    of_one_job = sorted((good / "logs").iterdir())[:2]
    assert in_process("compare", *of_one_job, "--json").document["ranks"] == []
    assert "is not empty" in in_process(*RUN.split(), "--leave", good, "--json").error["what"]


def test_text_stays_text(tmp_path: Path) -> None:
    log, page, markdown = (tmp_path / name for name in ("log", "page.html", "page.md"))
    log.write_text("wait timeout after 5ms, keys: <u id=x>[a](b)\x1b[2J\n")
    ended = in_process("diagnose", log, "--html", page, "--markdown", markdown)
    assert b"<u id=x>[a](b)\\x1b[2J" in b" ".join(ended.out.split())
    assert "&lt;u id=x&gt;" in page.read_text() and "<u id=x>" not in page.read_text()
    assert not set("<[\x1b") & set(markdown.read_text())


def test_a_folder_without_job_files_is_refused(repository: Path) -> None:
    ended = in_process("diagnose", repository / "profiles" / "clusters", "--json")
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


@pytest.mark.full
def test_kept_jobs_are_scored_again_without_their_answers(
    emucoll: Commands, tmp_path: Path
) -> None:
    detectors = ("--detector=emucoll", "--detector=cat {folder}/answer.json", "--json")
    made = emucoll("lab", "--seeds", 1, "--out", tmp_path / "jobs", *detectors).document
    again = emucoll("lab", "--kept", tmp_path / "jobs", *detectors).document
    assert (again["kind"], again["scores"]) == ("simulated", made["scores"])
    assert [trial["outcome"] for trial in again["trials"][1::2]] == ["failed"] * 3


def test_real_and_scripted_scores_are_apart(emucoll: Commands, tmp_path: Path) -> None:
    for name in ("whole-1", "torchrun-1"):
        (tmp_path / name / "dumps").mkdir(parents=True)
        (tmp_path / name / "stderr.log").write_text("1\n")
        (tmp_path / name / "dumps" / "trace").write_text("2\n")
        answer = {"verdict": "hang", "what": "deadlock", "ranks": [2], "nranks": 4}
        (tmp_path / name / "answer.json").write_text(json.dumps(answer))
    detector = "--detector=sh -c 'cat {folder}/stderr.log {folder}/dumps/trace'"
    document = emucoll("lab", "--kept", tmp_path, detector, "--json").document
    assert document["kind"] is None
    assert [
        (score["set"], score["view"], score["kind"], score["outcomes"]["right"])
        for score in document["scores"]
    ] == [
        ("whole", "all", "simulated", 1),
        ("torchrun", "stderr", "measured", 0),
        ("torchrun", "all", "measured", 1),
    ]
    text = emucoll("lab", "--kept", tmp_path, detector).out.decode()
    assert text.count("# detector") == 2
    assert sum(not line.startswith("#") for line in text.splitlines()) == 3, "the rows of data"
    verdict = " ".join(text.rpartition("\n#\n")[2].replace("#", "").split())
    assert "was right in 2 of 3 trials, and wrong in 1" in verdict
    assert f"That job is in {tmp_path}/torchrun-1." in verdict


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ("--sets torchrn", "torchrun"),
        ("--kept .", "has no jobs"),
        ("--kept . --seeds 3", "only with --detector"),
        ("--kept broken", "answer.json"),
    ],
)
def test_invalid_lab_options_are_refused(words: str, cause: str, tmp_path: Path) -> None:
    (tmp_path / "broken" / "whole-1").mkdir(parents=True)
    (tmp_path / "broken" / "whole-1" / "answer.json").write_text("{")
    ended = in_process("lab", *words.split(), "--json", cwd=tmp_path)
    assert ended.exit_code == 2 and cause in ended.error["what"]


@pytest.mark.ci
def test_real_jobs_without_pytorch_are_refused(emucoll: Commands, tmp_path: Path) -> None:
    (tmp_path / "torch.py").write_text("raise ImportError('no PyTorch here')\n")
    paths = os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")]))
    words = ("lab", "--sets", "whole,torchrun", "--out", tmp_path / "jobs", "--json")
    ended = emucoll(*words, env={"PYTHONPATH": paths})
    assert ended.exit_code == 2 and "no PyTorch here" in ended.error["what"]
    assert not (tmp_path / "jobs").exists()


def test_a_result_from_before_real_jobs_opens() -> None:
    score = {"detector": "emucoll", "set": "whole", "jobs": 1, "outcomes": {}, "includes": 1}
    trial = {"detector": "emucoll", "set": "whole", "seed": 1, "nranks": 64, "kind": "died"}
    trial |= {"outcome": "right", "includes": True, "expected": "3", "named": "3"}
    stored = {"schema": "emucoll.lab/1", "ok": True, "scores": [score], "trials": [trial]}
    result = msgspec.convert(stored, LabResult)
    assert (result.scores[0].kind, result.trials[0].view) == ("simulated", "all")


def test_real_jobs_vary_the_culprits_position() -> None:
    plans = [sample_plan(seed, is_healthy=False) for seed in range(1, 61)]
    positions = {(plan.fault, plan.culprit == 0, plan.culprit == plan.nranks - 1) for plan in plans}
    assert len(positions) == 60
    assert {plan.hosts for plan in plans} == {1, 2}


def test_a_report_does_not_replace_a_log(tmp_path: Path) -> None:
    log, text = tmp_path / "job.log", "[rank1]: KeyError: 1\n"
    log.write_text(text)
    assert in_process("diagnose", tmp_path, "--markdown", log).exit_code == 2
    assert log.read_text() == text
