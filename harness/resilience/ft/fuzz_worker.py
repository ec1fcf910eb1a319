"""A process that simulates jobs with random faults: `python -m
emucoll.harness.resilience.ft.fuzz_worker FOLDER`.

Each line of stdin is a `FuzzRequest`: a job and a range of seeds. The answer, one line of stdout,
lists the seeds whose faults break an invariant. A policy that the user has written is also looked
for in FOLDER.
"""

import json
import sys

import msgspec

from emucoll.harness.resilience.ft.fuzz_case import Finding, first_finding, with_random_faults
from emucoll.harness.resilience.ft.spec import FtSpec
from emucoll.harness.runtime.processes.helper import init_helper, send_to_parent
from emucoll.loading import look_in


class FuzzRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A job, and the seeds from which its faults are drawn."""

    job: FtSpec
    first: int
    """The first seed."""
    count: int
    """The number of consecutive seeds."""


class FuzzAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """What came of a request."""

    jobs: int
    """The number of jobs that were simulated: all that were asked for, unless the policy hung."""
    findings: list[tuple[int, Finding]]
    """The seeds that break an invariant, each with the first one that it breaks."""


def find_failing_seeds(question: FuzzRequest) -> FuzzAnswer:
    """Simulate the job with each seed's faults, until the policy hangs."""
    findings, jobs = [], 0
    for seed in range(question.first, question.first + question.count):
        finding = first_finding(with_random_faults(question.job, seed))
        jobs += 1
        if finding is not None:
            findings.append((seed, finding))
            if finding.policy_hung:
                break
    return FuzzAnswer(jobs=jobs, findings=findings)


def main() -> None:
    """Answer the questions on stdin until it ends."""
    look_in(sys.argv[1])
    for line in sys.stdin:
        answer = find_failing_seeds(msgspec.convert(json.loads(line), FuzzRequest))
        send_to_parent(msgspec.to_builtins(answer))


if __name__ == "__main__":
    init_helper()
    main()
