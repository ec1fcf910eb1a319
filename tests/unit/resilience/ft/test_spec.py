"""What a job can be asked for, and what is refused before anything starts."""

import re

import pytest
from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.resilience.ft.spec import (
    FtSpec,
    ReplicaFault,
    check,
    format_fault,
    kill_step,
    min_view_size,
    parse_fault,
)
from emucoll.harness.spec.skew import LateRanks

JOB = FtSpec(replicas=5, ranks_per_replica=2, steps=10)


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("replica=1:kill@5s,back=3s", ReplicaFault(replica=1, what="kill", at_s=5.0, back_s=3.0)),
        ("replica=0:kill@step20", ReplicaFault(replica=0, what="kill", at_step=20)),
        ("replica=2:pause@1.5s", ReplicaFault(replica=2, what="pause", at_s=1.5)),
    ],
)
def test_faults_are_read_and_written_alike(text: str, fault: ReplicaFault) -> None:
    assert parse_fault(text) == fault
    assert format_fault(fault) == text
    assert parse_fault(text.replace(",", " , ")) == fault


@pytest.mark.parametrize(
    "text",
    ["", "replica=1", "replica=1:kill", "replica=x:kill@5s", "replica=1:maim@5s", "rank=1:kill@5s",
     "replica=1:kill@soon", "replica=1:kill@5s,back=", "replica=1:pause@step3"],
)  # fmt: skip
def test_malformed_faults_are_usage_errors(text: str) -> None:
    with pytest.raises(UsageError, match=r"expected|pause|is not a time"):
        parse_fault(text)


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"replicas": 0}, "--replicas is 0: expected 1 to"),
        ({"steps": 0}, "--steps is 0"),
        ({"min_replicas": 6}, "--min-replicas is 6, but --replicas is only 5"),
        ({"step_time_s": -1.0}, "--step-time is -1 s"),
        ({"join_timeout_s": 0.0}, "--join-timeout is 0 s"),
        (
            {"heartbeat_timeout_s": 60.0, "collective_timeout_s": 10.0},
            "--heartbeat-timeout (60s) must be shorter than --collective-timeout (10s)",
        ),
        ({"inject": (parse_fault("replica=5:kill@1s"),)}, "there is no replica 5, only 0 to 4"),
        ({"start_skew": LateRanks(late_s={9: 1.0})}, "--start-skew names replica 9"),
        ({"policy": "torchfd"}, "no policy is called 'torchfd': did you mean 'torchft'?"),
        ({"policy": "nowhere:decide"}, "there is no module 'nowhere'"),
    ],
)
def test_invalid_jobs_are_usage_errors(change: dict[str, object], says: str) -> None:
    check(JOB)
    with pytest.raises(UsageError, match=re.escape(says)):
        check(replace(JOB, **change))


@pytest.mark.parametrize(("replicas", "least"), [(1, 1), (2, 1), (3, 2), (4, 2), (12, 6)])
def test_half_of_all_replicas_are_required_by_default(replicas: int, least: int) -> None:
    assert min_view_size(replace(JOB, replicas=replicas)) == least
    assert min_view_size(replace(JOB, replicas=replicas, min_replicas=1)) == 1


def test_each_incarnation_ends_by_a_fault_of_its_own() -> None:
    texts = "replica=1:kill@step3,back=1s", "replica=1:kill@step7", "replica=1:kill@9s"
    spec = replace(JOB, inject=tuple(map(parse_fault, texts)))
    assert [kill_step(spec, 1, incarnation) for incarnation in range(3)] == [3, 7, None]
    assert kill_step(spec, 0, 0) is None
