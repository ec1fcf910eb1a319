"""Says where the real ranks of a running script are."""

from collections import defaultdict

from emucoll.harness.formatting import name_some, pluralize
from emucoll.harness.runtime.script.lines import describe_caller, own_location
from emucoll.harness.runtime.script.messages import CollectiveCall, Request, Sleep
from emucoll.harness.runtime.script.roster import Roster

_MAX_PLACES, _MAX_NAMED_RANKS = 3, 3
"""More would not fit into two lines of a terminal."""


def describe_ranks(roster: Roster, latest_lines: dict[int, str]) -> str:
    """Return a text such as `rank 0 running at train.py:9; ranks 5 and 7 waiting in barrier at
    train.py:12; 3 collectives so far`. `latest_lines` has the lines at which ranks have computed.
    """
    ranks_by_place: dict[str, list[int]] = defaultdict(list)
    # The others wait for the ranks that run, so a narrow terminal should show those.
    for rank in sorted(roster.running, key=lambda rank: (roster.is_blocked(rank), rank)):
        ranks_by_place[_describe_place(roster, rank, latest_lines[rank])].append(rank)
    parts = []
    for place, ranks in list(ranks_by_place.items())[:_MAX_PLACES]:
        noun = "rank" if len(ranks) == 1 else "ranks"
        parts.append(f"{noun} {name_some(list(map(str, ranks)), _MAX_NAMED_RANKS)} {place}")
    if elsewhere := sum(map(len, list(ranks_by_place.values())[_MAX_PLACES:])):
        parts.append(f"{pluralize(elsewhere, 'rank')} elsewhere")
    if finished := len(roster.recording.ranks) - len(roster.running):
        parts.append(f"{pluralize(finished, 'rank')} finished")
    calls = pluralize(len(roster.recording.ranks[0].events), "collective")
    return "; ".join([*parts, f"{calls} so far"])


def _describe_place(roster: Roster, rank: int, latest_line: str) -> str:
    for request in roster.waiting[rank].values():
        if request.blocks_main_thread:
            return f"{_describe_wait(request)} at {own_location(describe_caller(request.stack))}"
    if latest_line:
        return f"running at {latest_line}"
    if stack := roster.latest_stacks.get(rank):
        return f"running after {own_location(describe_caller(stack))}"
    return "starting"


def _describe_wait(request: Request) -> str:
    if isinstance(request, CollectiveCall):
        return f"waiting in {request.label}"
    if isinstance(request, Sleep):
        return "sleeping"
    return "waiting for the store"
