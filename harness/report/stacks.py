"""Formats where ranks wait: a few lines for each place in the code."""

from emucoll.harness.formatting import pluralize
from emucoll.harness.report.rank_ranges import name_numbers
from emucoll.harness.results.stacks import Place, Stacks

MAX_PLACES_SHOWN, MAX_CALLERS_SHOWN, MAX_CYCLE_SHOWN = 12, 4, 16
"""The most places, callers of one place, and ranks of a cycle that the text has."""


def stack_lines(stacks: Stacks) -> list[str]:
    """Return the places with their ranks, and the cycle. The lines are not escaped."""
    lines = [line for place in stacks.places[:MAX_PLACES_SHOWN] for line in _place_lines(place)]
    if (more := len(stacks.places) - MAX_PLACES_SHOWN) > 0:
        lines.append(f"and {more} more places (--json lists them all)")
    if stacks.cycle:
        lines.append(describe_cycle(stacks))
        lines += [_variables_line(rank, own) for rank, own in stacks.variables.items()]
    if stacks.silent:
        lines.append(f"no answer from {', '.join(stacks.silent)}")
    return lines or ["no rank is under way at this moment"]


def describe_cycle(stacks: Stacks) -> str:
    """Return the ranks that wait for each other, in the order in which they do."""
    cycle = stacks.cycle
    if len(cycle) == 1:
        return f"rank {cycle[0]} waits for itself"
    shown = [*map(str, cycle[:MAX_CYCLE_SHOWN]), *["…"] * (len(cycle) > MAX_CYCLE_SHOWN)]
    text = f"{len(cycle)} ranks wait in a circle: {' → '.join(shown)} → {cycle[0]}"
    if stacks.cycle_is_guessed:
        text += " (if the last number in a store's key is the rank that sets it)"
    return text


def _place_lines(place: Place) -> list[str]:
    """Return which ranks are at a place, the line and its callers, and the first rank's numbers."""
    who = name_numbers("rank", place.ranks)
    if len(place.ranks) > 1:
        who = f"{pluralize(len(place.ranks), 'rank')} ({who.removeprefix('ranks ')})"
    if place.phase == "bootstrap.barrier":
        return [f"{who}: formed, waiting for the others"]
    if place.file is None:
        return [f"{who}: {place.phase}"]
    doing = "blocking the worker" if place.blocks_worker else "waiting"
    call = "" if place.call is None else f" in {place.call}"
    lines = [f"{who}: {doing}{call}, phase {place.phase}"]
    lines.append(f"  {place.file}:{place.line} in {place.function}")
    if place.code is not None:
        lines.append(f"    {place.code}")
    lines += [f"  called at {caller}" for caller in place.callers[:MAX_CALLERS_SHOWN]]
    if place.variables:
        lines.append(_variables_line(place.ranks[0], place.variables))
    return lines


def _variables_line(rank: int, variables: dict[str, str]) -> str:
    return f"  rank {rank} has " + ", ".join(
        f"{name} = {value}" for name, value in variables.items()
    )
