"""A job that fails because ranks are late is not said to fail for its size.

Under torchrun, ranks wait in the store only for rank 0's unique id, and the rendezvous waits 900 s
for the last host. Without torchrun, rank 0 also waits for all ranks to connect.
"""

import pytest

from emucoll.harness.scaling.project.options import parse_project_spec
from emucoll.harness.scaling.project.projection import project
from emucoll.harness.scaling.project.schema import ProjectResult
from emucoll.harness.scaling.project.verdict import verdict


def projected(skew: str | None, plan: str = "pytorch-2.13") -> ProjectResult:
    options = {"np": 16, "plan": plan, "cluster": "h100-roce-16k+store_timeout=60s"}
    options |= {"draws": 0, "advice": False} | ({"start_skew": skew} if skew else {})
    return project(parse_project_spec(options))


def answer(result: ProjectResult, label: str) -> str:
    return " ".join(statement.text for statement in verdict(result) if statement.label == label)


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(
    ("plan", "skew", "reason"),
    [
        ("pytorch-2.13", "ranks:0=90s", "rank 0 starts 90 s late, a call to the store times out"),
        ("pytorch-2.13", "ranks:0=90s,9=99s", "rank 0 starts 90 s late"),
        ("pytorch-2.13", "ranks:8-15=1000s", "8 to 15 start 1,000 s late, torchrun's rendezvous"),
        ("ncclx", "ranks:8-15=90s", "ranks 8 to 15 start 90 s late"),
        ("ncclx", "uniform:600s", "the last rank starts"),
    ],
)
def test_the_late_ranks_are_named(plan: str, skew: str, reason: str) -> None:
    failure = answer(projected(skew, plan), "FAILS")
    assert reason in failure and "ranks on" not in failure


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("skew", ["ranks:9=90s", "ranks:8=90s", "ranks:8-15=90s"])
def test_a_job_that_only_torchrun_saves_is_said_to_need_it(skew: str) -> None:
    result = projected(skew)
    assert answer(result, "FAILS") == ""
    assert "without torchrun it fails" in answer(result, "assumes")


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize("skew", ["ranks:8=50s", "uniform:50s"])
def test_a_delay_within_the_timeout_brings_no_limit_nearer(skew: str) -> None:
    result = projected(skew)
    assert result.fails[0].from_n >= projected(None).fails[0].from_n
    assert "torchrun" not in answer(result, "assumes")
