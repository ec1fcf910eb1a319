"""Simulate thousands of jobs with random faults on all cores, and report the violated
invariants.
"""

import re
import time
from collections import Counter
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.report.progress import Progress
from emucoll.harness.resilience.ft.fuzz_case import (
    Finding,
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
_NUMBER = re.compile(r"\d+")
"""The numbers in the description of a violation."""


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
        detail = f"{jobs} schedules, {len(findings)} broken"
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
    error = RunError(
        code=ErrorCode.INVARIANT_VIOLATED, what=f"{len(findings)} of {jobs} jobs broke an invariant"
    )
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
    """Return one example of each kind of violation, reduced to the fewest faults. Violations whose
    descriptions differ only in their numbers are of the same kind. `findings` are sorted by seed.
    """
    count_by_kind = Counter(_violation_kind(finding.what) for _, finding in findings)
    first_by_kind: dict[str, tuple[int, Finding]] = {}
    for seed, finding in findings:
        first_by_kind.setdefault(_violation_kind(finding.what), (seed, finding))
    violations = []
    for kind, _ in count_by_kind.most_common():
        seed, finding = first_by_kind[kind]
        smallest, what = with_random_faults(job, seed), finding.what
        if not finding.policy_hung:  # shrinking reruns the job, and each hang takes seconds
            smallest = shrink_faults(smallest, partial(_has_violation, kind=kind))
            what = first_violation(smallest) or what  # its numbers may have changed
        faults, command = len(smallest.inject), format_command_line(smallest)
        violations.append(Violation(what=what, seed=seed, faults=faults, command=command))
    return violations


def _violation_kind(description: str) -> str:
    """Return the description of a violation with its numbers replaced by N."""
    return _NUMBER.sub("N", description)


def _has_violation(spec: FtSpec, kind: str) -> bool:
    """Return whether the job violates an invariant of this kind."""
    description = first_violation(spec)
    return description is not None and _violation_kind(description) == kind
