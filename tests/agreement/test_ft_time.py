"""The time that a fault-tolerant job counts as work, against what its steps must take: by the
job's options, and by the same job without faults.
"""

import random

import pytest
from msgspec.structs import replace

from emucoll.harness.report.progress import Silent
from emucoll.harness.resilience.ft.run import run_job
from emucoll.harness.resilience.ft.schema import FtResult
from emucoll.harness.resilience.ft.spec import (
    FtSpec,
    ReplicaFault,
    format_command_line,
    parse_fault,
)

SEEDS_PER_SAMPLE = 50


def varied_job(seed: int) -> FtSpec:
    """Return a job of random shape, whose replicas return before or after they count as dead."""
    chance = random.Random(seed)
    replicas, steps = chance.randint(1, 6), chance.randint(4, 12)
    step_s = chance.choice([0.1, 0.5, 2.0])
    heartbeat_s = step_s * chance.choice([1.5, 5, 12])

    def fault() -> ReplicaFault:
        at_s = chance.uniform(0, steps * step_s)
        if chance.random() < 0.5:  # while the replicas exchange messages
            at_s = at_s // step_s * step_s + chance.uniform(0, 0.002)
        return ReplicaFault(
            replica=chance.randrange(replicas),
            what=chance.choice(["kill", "kill", "kill", "pause", "pause", "deaf", "mute"]),
            at_s=round(at_s, 6),
            back_s=round(heartbeat_s * chance.choice([0.05, 0.5, 0.95, 1.05, 2.2]), 6),
        )

    return FtSpec(
        replicas=replicas,
        ranks_per_replica=chance.randint(1, 3),
        steps=steps,
        step_time_s=step_s,
        min_replicas=chance.randint(1, replicas),
        spares=chance.choice([0, 0, 0, 1]),
        policy=chance.choice(["torchft", "strict"]),
        heartbeat_timeout_s=heartbeat_s,
        join_timeout_s=step_s * chance.choice([0.25, 2, 20]),
        collective_timeout_s=heartbeat_s * chance.choice([1.5, 4]),
        state_size=int(1e9 * step_s * chance.choice([0, 0, 1.2])),
        checkpoint_every=chance.choice([0, 0, 3]),
        inject=tuple(fault() for _ in range(chance.randint(1, 3))),
        gradient_elements=7,
        world="virtual",
        deadline_s=400 * step_s,
        seed=seed,
    )


def simulate(spec: FtSpec) -> FtResult:
    result, _ = run_job(spec, Silent())
    return result


@pytest.mark.full
def test_work_is_steps_times_step_time() -> None:
    """This is the first sample of the study `ft-accounting`."""
    assert_times_add_up(first=0)


def assert_times_add_up(first: int) -> None:
    with_stall = 0
    for spec in map(varied_job, range(first, first + SEEDS_PER_SAMPLE)):
        result, command = simulate(spec), format_command_line(spec)
        assert not [text for text in result.broken if "add up" in text], command
        if not result.steps:
            continue
        healthy = simulate(replace(spec, inject=(), steps=2))
        assert result.parts and result.wall_s and healthy.wall_s
        messages_s = healthy.wall_s - 2 * spec.step_time_s
        work_s = result.parts.productive + result.parts.degraded
        assert abs(work_s / result.steps - spec.step_time_s) <= messages_s + 1e-5, command
        assert work_s + result.parts.stall == pytest.approx(result.wall_s), command
        with_stall += result.parts.stall > spec.step_time_s
    assert with_stall > SEEDS_PER_SAMPLE / 2


JOB = FtSpec(replicas=4, ranks_per_replica=2, steps=25, world="virtual")
"""5 s of work. A lost replica counts as dead 5 s after its last heartbeat."""


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("fault", "required", "expected"),
    [
        # The step is lost, nobody trains until the return, and the returned replica computes.
        ("kill@1.1s,back=50s", 4, {"repeat": 0.1, "detect": 4.8, "view": 45.0, "heal": 0.2}),
        # The new process is there before the old one's heartbeats expire, at 6.1 s.
        ("kill@1.1s,back=4s", 2, {"repeat": 0.1, "detect": 4.8}),
        # The paused replica's step would have ended at 1.2 s, and ends at 5.1 s.
        ("pause@1.1s,back=4s", 2, {"detect": 3.9}),
        # Data sent at 1.2 s is sent again after 0.2, 0.6, 1.4, 3.0 and 6.2 s.
        ("deaf@1.1s,back=4s", 2, {"detect": 6.2}),
    ],
)
def test_the_stall_is_what_the_fault_added_to_the_job(
    fault: str, required: int, expected: dict[str, float]
) -> None:
    healthy = simulate(JOB)
    result = simulate(
        replace(JOB, min_replicas=required, inject=(parse_fault(f"replica=1:{fault}"),))
    )
    assert result.ok and result.wall_s and healthy.wall_s
    [failure] = result.failures
    assert failure.stall_s == pytest.approx(result.wall_s - healthy.wall_s, abs=0.005)
    for cause in failure.parts.__struct_fields__:
        assert getattr(failure.parts, cause) == pytest.approx(expected.get(cause, 0), abs=0.11)


def test_a_kill_ends_a_pause() -> None:
    """The new process is not paused, so it works again long before the pause would have ended."""
    faults = "replica=1:pause@1s,back=40s", "replica=1:kill@2s,back=1s"
    result = simulate(replace(JOB, inject=tuple(map(parse_fault, faults))))
    assert result.ok and result.wall_s
    assert result.wall_s == pytest.approx(10, abs=0.2), "the last heartbeat expires at 6 s"
    assert result.views[-1].incarnations == [0, 1, 0, 0]
