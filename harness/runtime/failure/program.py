"""Explains an exception in a user's program. This module is pure."""

import re

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.report.rank_ranges import name_numbers
from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.failure.deadlock import join_stacks
from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.rpc.messages import RankFailed
from emucoll.harness.spec.run import Spec
from emucoll.programs.program import PROGRAM

_TIMEOUT = re.compile(r"time(d )?out", re.IGNORECASE)


def is_timeout(failed: RankFailed) -> bool:
    """Return whether a rank has given up waiting. Libraries wrap that in exceptions of their own,
    so only the text can tell.
    """
    return (
        failed.kind == "raised" and _TIMEOUT.search(failed.what.rpartition(" at ")[0]) is not None
    )


def explain_program_error(
    spec: Spec, outcome: Outcome, failed: RankFailed, error: RunError
) -> RunError:
    """Return `error` with its cause. A rank whose wait has timed out is rarely the one to blame, so
    the error then says where the other ranks were.
    """
    if failed.what.startswith("NotEmulated: "):
        cause = "ranks share a process, in which this call cannot work"
        return replace(
            error, code=ErrorCode.NOT_EMULATED, cause=cause, next="do as the evidence says"
        )
    if is_timeout(failed):
        error = replace(error, code=ErrorCode.TIMEOUT)
    if not is_timeout(failed) or not outcome.stacks:
        return replace(error, cause="the program has raised an exception", next="see its traceback")
    stacks = join_stacks(outcome.stacks, outcome.pids)
    unfinished = {rank for place in stacks.places for rank in place.ranks}
    returned = [rank for rank in range(spec.nranks) if rank not in unfinished]
    # Ranks that have timed out as well are still in the program's phase, but at no line.
    stacks = replace(
        stacks, places=[place for place in stacks.places if place.file or place.phase != PROGRAM]
    )
    cause = "no rank has done in time what it waited for"
    if returned and not stacks.silent:
        cause += f"; {name_numbers('rank', returned)} had returned already"
    return replace(
        error,
        cause=cause,
        next="look at the ranks that should have done it",
        stacks=stacks if stacks.places or stacks.silent else None,
    )
