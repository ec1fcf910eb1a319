"""Explains an exception in a user's program. This module is pure."""

import re

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.report.rank_ranges import name_numbers
from emucoll.harness.results.schema import RunError
from emucoll.harness.results.stacks import Place, Stacks
from emucoll.harness.runtime.failure.deadlock import join_stacks
from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.rpc.messages import RankFailed
from emucoll.harness.spec.run import Spec
from emucoll.programs.program import PROGRAM

_TIMEOUT = re.compile(r"time(d )?out", re.IGNORECASE)
_WAITS_FOR_KEYS = {f"{PROGRAM}.{call}" for call in ("get", "multi_get", "wait", "queue_pop")}


def is_timeout(failed: RankFailed) -> bool:
    """Return whether a rank has given up waiting. Libraries wrap that in exceptions of their own,
    so only the text can tell.
    """
    return (
        failed.kind == "raised" and _TIMEOUT.search(failed.what.rpartition(" at ")[0]) is not None
    )


def _place_that_blocks_barrier(
    spec: Spec, outcome: Outcome, failed: RankFailed, stacks: Stacks
) -> Place | None:
    """Return where a few ranks wait for missing keys, if the rank that has timed out was waiting
    with most others for one key, as in a barrier.
    """
    if outcome.recovery is not None or len(stacks.places) < 2 or not outcome.stuck_keys:
        return None
    *others, crowd = sorted(stacks.places, key=lambda place: len(place.ranks))
    is_in_crowd = f'{crowd.file}", line {crowd.line},' in "".join(failed.traceback)
    if not is_in_crowd or 2 * len(crowd.ranks) < spec.nranks:
        return None
    # A rank that sleeps or computes, or whose request is under way, may only be late. So the store
    # has to confirm that all the others wait for keys.
    in_barrier, *for_other_keys = (clients for _, clients in outcome.stuck_keys)
    other_ranks = sum(len(place.ranks) for place in others)
    are_waiting = all(place.is_users and place.phase in _WAITS_FOR_KEYS for place in others)
    if are_waiting and other_ranks <= sum(for_other_keys) and other_ranks < in_barrier:
        return others[0]
    return None


def explain_program_error(
    spec: Spec, outcome: Outcome, failed: RankFailed, error: RunError
) -> RunError:
    """Return `error` with its cause. A rank whose wait has timed out is rarely the one to blame, so
    the error then says where the other ranks were.
    """
    if failed.what.startswith("NotEmulated: "):
        cause = "This call cannot work in emucoll, where many ranks share one process."
        remedy = "Replace the call, as the evidence describes."
        return replace(error, code=ErrorCode.NOT_EMULATED, cause=cause, next=remedy)
    if outcome.recovery is not None:  # this follows a fault in one sentence, and needs no phase
        error = replace(error, what=f"rank {failed.rank} raised {failed.what.partition(':')[0]}")
    if is_timeout(failed):
        error = replace(error, code=ErrorCode.TIMEOUT)
    if not is_timeout(failed) or not outcome.stacks:
        return replace(error, cause="The program raised an exception.", next="See its traceback.")
    stacks = join_stacks(outcome.stacks, outcome.pids)
    unfinished = {rank for place in stacks.places for rank in place.ranks}
    unfinished.update(outcome.recovery.crashed_ranks if outcome.recovery else ())
    returned = [rank for rank in range(spec.nranks) if rank not in unfinished]
    # Ranks that have timed out as well are still in the program's phase, but at no line.
    stacks = replace(
        stacks, places=[place for place in stacks.places if place.file or place.phase != PROGRAM]
    )
    cause = "The rank timed out while it waited for other ranks."
    if returned and not stacks.silent:
        cause += f" {name_numbers('Rank', returned)} had already returned."
    remedy = "Look at the ranks that it was waiting for."
    if (place := _place_that_blocks_barrier(spec, outcome, failed, stacks)) is not None:
        location, verb = f"{place.file}:{place.line}", "waits" if len(place.ranks) == 1 else "wait"
        blocker = f"{name_numbers('rank', place.ranks)} {verb} at {location} for a key"
        error = replace(error, what=f"{error.what}, because {blocker} that no rank has set")
        remedy = f"Look at {location}."
    return replace(
        error,
        cause=cause,
        next=remedy,
        stacks=stacks if stacks.places or stacks.silent else None,
    )
