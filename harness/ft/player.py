"""A process that simulates jobs with random faults: `python -m emucoll.harness.ft.player FOLDER`.

Each line of stdin is a `FuzzRequest`: a job and a range of seeds. The answer, one line of stdout,
lists the seeds whose faults break an invariant. A policy that the user has written is also looked
for in FOLDER.
"""

import json
import sys

import msgspec

from emucoll.harness.control.helper import init_helper, send_to_parent
from emucoll.harness.ft.fuzz import first_violation, with_random_faults
from emucoll.harness.ft.spec import FtSpec
from emucoll.loading import look_in


class FuzzRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A job, and the seeds from which its faults are drawn."""

    job: FtSpec
    first: int
    """The first seed."""
    count: int
    """The number of consecutive seeds."""


def find_failing_seeds(question: FuzzRequest) -> list[tuple[int, str]]:
    """Simulate the job with each seed's faults. Return the seeds that break an invariant, each with
    the first one it breaks, in words.
    """
    found = []
    for seed in range(question.first, question.first + question.count):
        what = first_violation(with_random_faults(question.job, seed))
        if what is not None:
            found.append((seed, what))
    return found


def main() -> None:
    """Answer the questions on stdin until it ends."""
    look_in(sys.argv[1])
    for line in sys.stdin:
        send_to_parent(find_failing_seeds(msgspec.convert(json.loads(line), FuzzRequest)))


if __name__ == "__main__":
    init_helper()
    main()
