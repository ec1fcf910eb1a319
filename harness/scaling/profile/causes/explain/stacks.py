"""Divides the job's time into the call stacks of its flame graph."""

from collections.abc import Iterable, Iterator

from emucoll.harness.scaling.estimate.breakdown import Breakdown
from emucoll.harness.scaling.estimate.recording.calls import (
    CONNECT_PEERS,
    FORM,
    LOOK_UP,
    OWN_LOOKUP,
    SLEEP,
    Kind,
)
from emucoll.harness.scaling.estimate.recording.causes import CauseTime
from emucoll.harness.scaling.estimate.recording.source_lines import excerpt
from emucoll.harness.scaling.estimate.recording.users_lines import location_of
from emucoll.harness.scaling.estimate.trial import Trial
from emucoll.harness.scaling.profile.schema import SeenStacks, StackTime

_OPERATIONS = {
    FORM: "formation",
    LOOK_UP: "lookup of addresses",
    OWN_LOOKUP: "lookup of addresses",
    CONNECT_PEERS: "connections to peers",
}
_KINDS: dict[Kind, str] = {
    "store-cpu": "the store's CPU",
    "store-keys": "the store's work on many keys",
    "store-reparsing": "the store parses it again",
    "store-bytes": "the bytes of the store",
    "root-cpu": "the root's CPU",
    "cpu": "the system calls of one rank",
    "bytes": "the bytes of one rank",
    "latency": "round trips",
    "backlog": "a full accept queue",
}


def stacks_at_target(breakdown: Breakdown) -> list[StackTime]:
    """Return the time at the target by call stack."""
    return [
        stack for impact in breakdown.impacts for stack in _stacks(impact.seen, impact.time.value)
    ]


def seen_stacks(largest: Trial, breakdown: Breakdown) -> SeenStacks:
    """Return what the flame graph shows if the time at the target has no figure. That is the
    largest run that has finished, unless a larger one had to be stopped.
    """
    for impact in breakdown.impacts:
        if impact.has_stopped_run and impact.least_s:
            stacks = list(_stacks(impact.seen, impact.least_s))
            return SeenStacks(n=impact.n, is_lower_bound=True, stacks=stacks)
    stacks = [stack for time in largest.causes for stack in _stacks(time, time.seconds)]
    return SeenStacks(n=largest.n, is_lower_bound=False, stacks=stacks)


def excerpts_of(times: Iterable[CauseTime]) -> dict[str, str]:
    """Return the source around each line in the stacks of some causes, by its location."""
    lines = {
        line
        for time in times
        for part in time.parts
        for line in (*part.callers, time.cause.site.line)
    }
    found = {location_of(line): excerpt(line.file, line.number) for line in sorted(lines)}
    return {location: text for location, text in found.items() if text}


def _stacks(time: CauseTime, seconds: float) -> Iterator[StackTime]:
    """Yield the stacks of a cause, which together take `seconds`."""
    line, operation = time.cause.site
    for callers, kind, part_s in time.parts if time.seconds else ():
        what = _OPERATIONS.get(operation, operation)
        if kind in _KINDS:
            what += f": {_KINDS[kind]}"
        elif kind == "sleep" and operation != SLEEP:
            what += ": waiting"
        yield StackTime(
            frames=[*(f"{each.function} ({location_of(each)})" for each in (*callers, line)), what],
            activity="computation" if kind == "computation" else "waiting",
            seconds=seconds * part_s / time.seconds,
        )
