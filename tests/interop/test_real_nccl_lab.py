"""`diagnose` on the lab's jobs that Debian's builds of NCCL run."""

from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.diagnosis.diagnose.verdict import diagnose
from emucoll.harness.diagnosis.lab.schema import LabSpec, Trial
from emucoll.harness.diagnosis.lab.score import run_lab
from tests.real_nccl import debian_nccl

pytestmark = [pytest.mark.ci, pytest.mark.timeout(1800)]


def test_a_release_without_ras_leaves_its_logs(tmp_path: Path) -> None:
    library, out = str(debian_nccl("trixie")), tmp_path / "jobs"
    spec = LabSpec(sets=("nccl", "nccl-healthy"), seed=2, seeds=1, library=library, out=str(out))
    trials = run_lab(spec).trials
    # This release prints no rank before the end of the bootstrap, so none can be named.
    assert {(trial.kind, trial.outcome) for trial in trials} == {
        ("never-started", "unsure"),
        ("healthy", "right"),
    }
    logs = [log.read_text() for log in out.glob("nccl-2/logs/*")]
    assert sum("Using network" in log for log in logs) == 3
    assert not any("Init START" in log or "emucoll: stack" in log for log in logs)
    assert not list(out.glob("*/ras*"))
    result = diagnose([str(out / "nccl-2" / "logs")])
    assert (result.verdict, sum(file.unread for file in result.read)) == ("hang", 0)


def diagnose_failing_job(seed: int, out: Path) -> list[Trial]:
    """Run one failing job with Debian's newest NCCL, check its diagnoses, and return them."""
    library = str(debian_nccl("sid"))
    spec = LabSpec(sets=("nccl",), seed=seed, seeds=1, library=library, out=str(out))
    trials = run_lab(spec).trials
    assert trials and [trial for trial in trials if trial.outcome in ("wrong", "failed")] == []
    # NCCL's own words show that the faults took place.
    words = {
        "killed": "INCOMPLETE",
        "stopped": "TIMEOUT",
        "skipped-collective": "different AllReduce operation counts",
        "other-collective": "different Broadcast operation counts",
    }
    for trial in trials:
        if trial.kind in words:
            status = (out / f"nccl-{trial.seed}" / "ras-1.txt").read_text()
            assert words[trial.kind] in status and f"Rank {trial.expected} " in status
        if trial.view == "all" and trial.kind in ("never-started", "killed", "skipped-split"):
            assert trial.outcome == "right"
    return trials


@pytest.mark.full
def test_no_kind_of_failure_gets_an_innocent_rank_blamed(tmp_path: Path) -> None:
    """These are the first samples of the study `diagnose-nccl`."""
    jobs = [diagnose_failing_job(seed, tmp_path / str(seed)) for seed in range(1, 8)]
    assert len({trials[0].kind for trials in jobs}) == 7


@pytest.mark.full
def test_healthy_jobs_have_no_culprit() -> None:
    spec = LabSpec(sets=("nccl-healthy",), seeds=2, library=str(debian_nccl("sid")))
    assert [score.outcomes["right"] for score in run_lab(spec).scores] == [2, 2]


def test_the_sets_need_a_library() -> None:
    with pytest.raises(UsageError, match="add --library PATH"):
        run_lab(LabSpec(sets=("nccl",)))
