"""Joins the workers' reports of where ranks wait, and explains a hang in the user's own code with
them. This module is pure.
"""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from emucoll.harness.report.rank_ranges import name_numbers
from emucoll.harness.report.stacks import describe_cycle
from emucoll.harness.results.schema import RunError
from emucoll.harness.results.stacks import Place, Stacks
from emucoll.harness.runtime.failure.blocked_root import is_root_held_up
from emucoll.harness.runtime.failure.error_context import describe_activity
from emucoll.harness.runtime.failure.hang_analysis import (
    NOT_STARTED,
    deadline_hint,
    explain_delay,
    stuck_keys_text,
    what_ended_run,
)
from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.rpc.messages import RankStacks
from emucoll.harness.spec.run import Spec

MAX_PLACES_NAMED = 3
"""The most lines of code that one sentence names."""
MAX_VARIABLES_TOLD = 6
"""The most ranks of a cycle whose variables are told."""


def join_stacks(reports: Mapping[str, RankStacks], processes: Iterable[str] = ()) -> Stacks:
    """Return the places of all ranks. `reports` are by worker; those of the workers among
    `processes` that have none are listed as silent.
    """
    places: dict[object, Place] = {}
    parts = (place for report in reports.values() for place in report.places)
    for part in sorted(parts, key=lambda part: part.ranks[0]):
        key = (part.phase, part.file, part.line, part.call, part.callers, part.blocks_worker)
        places.setdefault(key, replace(part, ranks=[])).ranks += part.ranks
    for place in places.values():
        place.ranks.sort()
    peers = _known_peers(list(reports.values()))
    guessed = {rank: peer for each in reports.values() for rank, peer in each.peers_by_key.items()}
    certain = find_cycle(peers)
    cycle = certain or find_cycle(guessed | peers)
    return Stacks(
        places=sorted(
            places.values(),
            key=lambda place: (not place.blocks_worker, not place.is_users, len(place.ranks)),
        ),
        cycle=cycle,
        variables={
            rank: report.variables[rank]
            for rank in cycle[:MAX_VARIABLES_TOLD]
            for report in reports.values()
            if report.variables.get(rank)
        },
        cycle_is_guessed=cycle != certain,
        silent=[name for name in processes if name.startswith("worker") and name not in reports],
    )


def _known_peers(reports: list[RankStacks]) -> dict[int, int]:
    """Return for which rank each rank waits, where a span or a connection says so."""
    owners = {name: rank for report in reports for name, rank in report.owners.items()}
    connected = {rank: peer for report in reports for rank, peer in report.connected.items()}
    for report in reports:
        for rank, far_end in report.far_ends.items():
            # A connection that was not accepted yet belongs to the rank that listens there.
            owner = owners.get(far_end, owners.get(far_end.partition(" ")[0]))
            if owner is not None:
                connected[rank] = owner
    peers = dict(connected)
    for report in reports:
        peers |= report.peers
        # Nobody waits to be dialled by a rank that already waits on a connection with it.
        peers |= {r: peer for r, peer in report.accepting.items() if connected.get(peer) != r}
    return peers


def find_cycle(peers: Mapping[int, int]) -> list[int]:
    """Return ranks of which each waits for the next, from the lowest on; empty without a cycle."""
    unvisited = dict(peers)
    for rank in sorted(peers):
        chain: list[int] = []
        while rank in unvisited:
            chain.append(rank)
            rank = unvisited.pop(rank)
        if rank in chain:
            cycle = chain[chain.index(rank) :]
            lowest = cycle.index(min(cycle))
            return cycle[lowest:] + cycle[:lowest]
    return []


def explain_hang(spec: Spec, outcome: Outcome) -> RunError:
    """Return the error of a run whose ranks still wait. It names what to look at first, and says
    where in the code the ranks are.
    """
    error = explain_delay(spec, outcome)
    if not outcome.stacks:
        return error
    stacks = join_stacks(outcome.stacks, outcome.pids)
    if _do_stacks_say_more(spec, outcome, stacks, error):
        ending = f"{what_ended_run(spec, outcome)} while {describe_activity(outcome)}"
        if (found := _explain_by_stacks(ending, stacks)) is not None:
            error = replace(
                found,
                evidence=f"{found.evidence}\n{stuck_keys_text(outcome).removeprefix('; ')}".strip(),
                next=f"{found.next}{'' if stacks.cycle else deadline_hint(outcome)}",
                peer=(2 * stacks.cycle)[1] if stacks.cycle else None,
                worker=_worker_of(found.rank, outcome),
                waiting=error.waiting,
            )
    return replace(error, stacks=stacks)


def _worker_of(rank: int | None, outcome: Outcome) -> int | None:
    """Return the index of the worker that has reported this rank's stack."""
    for name, report in outcome.stacks.items():
        if any(rank in place.ranks for place in report.places):
            return int(name.split()[1])
    return None


def _do_stacks_say_more(spec: Spec, outcome: Outcome, stacks: Stacks, error: RunError) -> bool:
    """Return whether the stacks explain a hang better than `error`, which was found by spans."""
    if any(place.blocks_worker for place in stacks.places):
        return True
    is_absent = any(place.phase in NOT_STARTED for place in stacks.places)
    if spec.inject or is_absent or stacks.silent or is_root_held_up(outcome.held_up, spec):
        return False
    accepting = {rank for report in outcome.stacks.values() for rank in report.accepting}
    is_unsure = error.peer is None or not accepting.isdisjoint((error.rank, error.peer))
    return bool(stacks.cycle) or is_unsure


def _explain_by_stacks(ending: str, stacks: Stacks) -> RunError | None:
    """Return the error of a run whose ranks are stuck in the user's code; None if no rank is there.
    `ending` says how the run ended.
    """
    places = [place for place in stacks.places if place.is_users]
    if not places:
        return None
    if places[0].blocks_worker:
        places, ranks = places[:1], places[0].ranks
        what = "a worker is blocked by"
        cause = "a long loop, or a call such as time.sleep: a worker's ranks share one thread"
    elif stacks.cycle:
        ranks, in_cycle = stacks.cycle, set(stacks.cycle)
        places = [replace(p, ranks=[r for r in p.ranks if r in in_cycle]) for p in places]
        places = [place for place in places if place.ranks]
        what = "a deadlock of"
        cause = "each waits for something that the next would do only afterwards"
    else:
        ranks = places[0].ranks
        what = "your code has not returned in"
        cause = "nobody sends, sets or dials what they wait for; or they need more time"
    named = places[:MAX_PLACES_NAMED]
    evidence = [describe_cycle(stacks)] if ranks is stacks.cycle else []
    evidence += [f"{name_numbers('rank', p.ranks)} at {p.file}:{p.line}: {p.code}" for p in named]
    everybody = name_numbers("rank", (rank for place in places for rank in place.ranks))
    return RunError(
        what=f"{ending}: {what} {everybody}",
        evidence="\n".join(evidence),
        cause=cause,
        next="look at " + " and ".join(dict.fromkeys(f"{p.file}:{p.line}" for p in named)),
        rank=ranks[0],
        phase=next(place.phase for place in places if ranks[0] in place.ranks),
        ranks=ranks if len(ranks) > 1 else [],
    )
