"""Simulate thousands of jobs with random faults on all cores, and report the violated
invariants.
"""

import os
import re
import time
from collections import Counter
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.report.progress import Progress
from emucoll.harness.resilience.ft.command_line import command_of
from emucoll.harness.resilience.ft.fuzz_case import (
    Finding,
    first_violation,
    shrink,
    with_random_faults,
)
from emucoll.harness.resilience.ft.fuzz_worker import FuzzAnswer, FuzzRequest, find_failing_seeds
from emucoll.harness.resilience.ft.schema import FuzzResult, Violation
from emucoll.harness.resilience.ft.spec import FtSpec, check
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.processes.helper import Helper
from emucoll.harness.runtime.processes.pool import ask_all

MAX_SCHEDULES = 10**7
"""The largest number of jobs in one run."""
SEEDS_PER_REQUEST = 25
"""The number of seeds that a helper process simulates per request."""
REQUEST_TIMEOUT_S = 3600.0
"""Seconds after which a request to a helper process fails."""
_NUMBER = re.compile(r"\d+")
"""The numbers in the description of a violation."""


class _StopFuzzing(Exception):
    """Raised when the policy has hung, which would cost every further job seconds."""


def fuzz(job: FtSpec, schedules: int, first: int, progress: Progress) -> FuzzResult:
    """Simulate `job` with the random faults of `schedules` seeds, from `first` on. Raises
    UsageError.
    """
    check(job)
    if not 1 <= schedules <= MAX_SCHEDULES:
        raise UsageError(f"--seeds is {schedules}: expected 1 to {MAX_SCHEDULES}")
    began = time.monotonic()
    questions = [
        FuzzRequest(job=job, first=seed, count=min(SEEDS_PER_REQUEST, first + schedules - seed))
        for seed in range(first, first + schedules, SEEDS_PER_REQUEST)
    ]
    found: list[tuple[int, Finding]] = []
    jobs = 0

    def note(count: int, reply: Any) -> None:
        """Add the violations of one request, and report the progress."""
        nonlocal jobs
        answer = msgspec.convert(reply, FuzzAnswer)
        jobs += answer.jobs
        found.extend(answer.findings)
        detail = f"{jobs} schedules, {len(found)} broken"
        progress.step("fuzzing", count / len(questions), detail, None)
        if any(finding.policy_hung for _, finding in answer.findings):
            raise _StopFuzzing

    with suppress(_StopFuzzing), ExitStack() as stack:
        if len(questions) == 1:
            note(1, find_failing_seeds(questions[0]))
        else:
            cores = min(len(os.sched_getaffinity(0)), len(questions))
            player = "emucoll.harness.resilience.ft.fuzz_worker"
            helpers = [stack.enter_context(Helper(player, os.getcwd())) for _ in range(cores)]
            ask_all(
                helpers, [msgspec.to_builtins(each) for each in questions], REQUEST_TIMEOUT_S, note
            )
    violations = _minimal_examples(job, sorted(found))
    return FuzzResult(
        kind="simulated",
        spec=job,
        environment=read_environment("virtual"),
        seed=first,
        ok=not found,
        error=RunError(what=f"{len(found)} of {jobs} jobs broke an invariant") if found else None,
        schedules=jobs,
        violations=violations,
        violated=len(found),
        seconds=time.monotonic() - began,
    )


def _minimal_examples(job: FtSpec, found: list[tuple[int, Finding]]) -> list[Violation]:
    """Return one example of each kind of violation, reduced to the fewest faults. Violations whose
    descriptions differ only in their numbers are of the same kind.
    """
    kinds = Counter(_violation_kind(finding.what) for _, finding in found)
    firsts = {_violation_kind(finding.what): (seed, finding) for seed, finding in reversed(found)}
    violations = []
    for kind, _ in kinds.most_common():
        seed, finding = firsts[kind]
        smallest, what = with_random_faults(job, seed), finding.what
        if not finding.policy_hung:
            smallest = shrink(smallest, partial(_has_violation, kind=kind))
            what = first_violation(smallest) or what
        violations.append(
            Violation(
                what=what,
                seed=seed,
                faults=len(smallest.inject),
                command=command_of(smallest),
            )
        )
    return violations


def _violation_kind(what: str) -> str:
    """Return the description of a violation with its numbers replaced by N."""
    return _NUMBER.sub("N", what)


def _has_violation(spec: FtSpec, kind: str) -> bool:
    """Return whether the job violates an invariant of this kind."""
    what = first_violation(spec)
    return what is not None and _violation_kind(what) == kind
