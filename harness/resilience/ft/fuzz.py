"""Simulate thousands of jobs with random faults on all cores, and report the violated
invariants.
"""

import time
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.formatting import pluralize
from emucoll.harness.report.progress import Progress
from emucoll.harness.resilience.ft.fuzz_case import (
    Finding,
    fails_the_same_way,
    first_finding,
    first_violation,
    shrink_faults,
    with_random_faults,
)
from emucoll.harness.resilience.ft.schema import FuzzResult, Violation
from emucoll.harness.resilience.ft.spec import FtSpec, check, format_command_line
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.processes.pool import ProcessPool

MAX_SCHEDULES = 10**7
"""The largest number of jobs in one run."""
SEEDS_PER_BATCH = 25
"""The number of seeds that a process of the pool simulates at a time."""


class _StopFuzzing(Exception):
    """Raised when the policy has hung, which would cost every further job seconds."""


class _Batch(NamedTuple):
    """A job, and a range of seeds from which its faults are sampled."""

    job: FtSpec
    first_seed: int
    end_seed: int


class _BatchResult(NamedTuple):
    """The result of simulating a batch of seeds."""

    jobs: int
    """The number of jobs that were simulated: one for each seed, unless the policy hung."""
    findings: list[tuple[int, Finding]]
    """The seeds that violate an invariant, each with the first one that it violates."""


def _simulate_batch(batch: _Batch) -> _BatchResult:
    """Simulate a job with the random faults of each seed. Stop early if the policy hangs."""
    findings, jobs = [], 0
    for seed in range(batch.first_seed, batch.end_seed):
        finding = first_finding(with_random_faults(batch.job, seed))
        jobs += 1
        if finding is not None:
            findings.append((seed, finding))
            if finding.policy_hung:
                break
    return _BatchResult(jobs, findings)


def fuzz(job: FtSpec, schedules: int, first_seed: int, progress: Progress) -> FuzzResult:
    """Simulate `job` `schedules` times, each time with the random faults of another seed from
    `first_seed` on, and return one minimal example of each kind of violated invariant. Raises
    UsageError.
    """
    check(job)
    if not 1 <= schedules <= MAX_SCHEDULES:
        raise UsageError(f"--seeds is {schedules}: expected 1 to {MAX_SCHEDULES}")
    began_s = time.monotonic()
    end_seed = first_seed + schedules
    batches = [
        _Batch(job, seed, min(seed + SEEDS_PER_BATCH, end_seed))
        for seed in range(first_seed, end_seed, SEEDS_PER_BATCH)
    ]
    findings: list[tuple[int, Finding]] = []
    jobs = 0

    def add_result(batches_done: int, result: _BatchResult) -> None:
        nonlocal jobs
        jobs += result.jobs
        findings.extend(result.findings)
        detail = f"{pluralize(jobs, 'job')} simulated, {len(findings):,} failed a check"
        progress.step("fuzzing", batches_done / len(batches), detail, time_left_s=None)
        # A user's policy that hangs would cost each further job seconds of real time.
        if any(finding.policy_hung for _, finding in result.findings):
            raise _StopFuzzing

    with suppress(_StopFuzzing), ProcessPool() as pool:
        if len(batches) == 1:  # not worth starting processes for
            add_result(batches_done=1, result=_simulate_batch(batches[0]))
        else:
            pool.map(_simulate_batch, batches, add_result)
    violations = _minimal_examples(job, sorted(findings))
    what = f"a check failed in {len(findings):,} of {pluralize(jobs, 'job')} with random faults"
    error = RunError(code=ErrorCode.INVARIANT_VIOLATED, what=what)
    return FuzzResult(
        kind="simulated",
        spec=job,
        environment=read_environment("virtual"),
        seed=first_seed,
        ok=not findings,
        error=error if findings else None,
        schedules=jobs,
        violations=violations,
        violated=len(findings),
        seconds=time.monotonic() - began_s,
    )


def _minimal_examples(job: FtSpec, findings: list[tuple[int, Finding]]) -> list[Violation]:
    """Return one example of each kind of violation, reduced to the fewest faults. The most frequent
    kind comes first. `findings` are sorted by seed.
    """
    by_kind: dict[object, list[tuple[int, Finding]]] = {}
    for seed, finding in findings:
        by_kind.setdefault(finding.broken.kind, []).append((seed, finding))
    violations = []
    for same_kind in sorted(by_kind.values(), key=len, reverse=True):
        seed, finding = same_kind[0]
        smallest, broken = with_random_faults(job, seed), finding.broken
        if not finding.policy_hung:  # shrinking reruns the job, and each hang takes seconds
            smallest = shrink_faults(smallest, partial(fails_the_same_way, like=broken))
            broken = first_violation(smallest) or broken  # its numbers may have changed
        faults, command = len(smallest.inject), format_command_line(smallest)
        violations.append(Violation(what=broken.what, seed=seed, faults=faults, command=command))
    return violations
