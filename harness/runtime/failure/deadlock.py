"""Joins the workers' reports of where ranks wait, and explains a hang in the user's own code with
them. This module is pure.
"""

import re
from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import as_sentence, format_duration, join_words
from emucoll.harness.report.rank_ranges import name_numbers
from emucoll.harness.report.stacks import describe_cycle
from emucoll.harness.results.schema import RunError
from emucoll.harness.results.stacks import Place, Stacks
from emucoll.harness.runtime.failure.culprit import NOT_STARTED
from emucoll.harness.runtime.failure.error_context import worker_index
from emucoll.harness.runtime.failure.hang_analysis import Hang, evidence_lines, explain_by_waits
from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.rpc.messages import RankStacks
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.workloads import workload_of

MAX_PLACES_NAMED = 3
"""The most lines of code that one sentence names."""
MAX_RANKS_WITH_VARIABLES_SHOWN = 6
"""The most ranks of a cycle whose local variables are shown."""
_RECEIVING_CALL = re.compile(
    r"(Channel|Listener|StoreClient)\..*|accept_bootstrap|.*\.(form|provide_addresses)"
)
"""The calls of a formation that wait for other ranks, including the methods that it inherits."""


def join_stacks(reports: Mapping[str, RankStacks], processes: Iterable[str] = ()) -> Stacks:
    """Merge the workers' stack reports, which are keyed by worker name, and look for a cycle of
    waiting ranks. Workers among `processes` that have sent no report are listed as silent.
    """
    # Each worker reports its part of the ranks at a line of code. Merge the parts of each line.
    places: dict[object, Place] = {}
    parts = (place for report in reports.values() for place in report.places)
    for part in sorted(parts, key=lambda part: part.ranks[0]):
        key = (part.phase, part.file, part.line, part.call, part.callers, part.blocks_worker)
        places.setdefault(key, replace(part, ranks=[])).ranks += part.ranks
    for place in places.values():
        place.ranks.sort()
    # Look for a cycle among the peers that are certain first, and only then with guessed ones.
    peers = _known_peers(list(reports.values()))
    guessed_peers: dict[int, int] = {}  # from the numbers in the store's keys that ranks wait for
    for report in reports.values():
        guessed_peers |= report.peers_by_key
    certain_cycle = find_cycle(peers)
    cycle = certain_cycle or find_cycle(guessed_peers | peers)
    return Stacks(
        # The most suspicious first: a blocked worker, the user's code, places with few ranks.
        places=sorted(
            places.values(),
            key=lambda place: (not place.blocks_worker, not place.is_users, len(place.ranks)),
        ),
        cycle=cycle,
        variables={
            rank: report.variables[rank]
            for rank in cycle[:MAX_RANKS_WITH_VARIABLES_SHOWN]
            for report in reports.values()
            if report.variables.get(rank)
        },
        cycle_is_guessed=cycle != certain_cycle,
        silent=[name for name in processes if name.startswith("worker") and name not in reports],
    )


def _known_peers(reports: list[RankStacks]) -> dict[int, int]:
    """Map each rank to the rank that it waits for, where its span or its connection shows that."""
    # Ranks that wait on a connection: virtual time reports the peer, and over TCP it is the rank
    # that owns the socket at the far end.
    owners = {name: rank for report in reports for name, rank in report.owners.items()}
    connected = {rank: peer for report in reports for rank, peer in report.connected.items()}
    for report in reports:
        for rank, far_end in report.far_ends.items():
            # A connection is named "ADDRESS PEER_ADDRESS", a listener "ADDRESS". A connection that
            # was not accepted yet belongs to the rank that listens there.
            listener, _, _ = far_end.partition(" ")
            owner = owners.get(far_end, owners.get(listener))
            if owner is not None:
                connected[rank] = owner
    # Ranks that wait at the store or at a listener, and whose spans name a peer.
    peers = dict(connected)
    for report in reports:
        peers |= report.peers
        # If the named peer already waits on a connection with the accepting rank, it has connected,
        # so it is not the one that is waited for.
        peers |= {
            rank: peer for rank, peer in report.accepting.items() if connected.get(peer) != rank
        }
    return peers


def find_cycle(peers: Mapping[int, int]) -> list[int]:
    """Return a cycle of ranks in which each waits for the next, beginning with the lowest; empty if
    there is none. `peers` maps each rank to the rank that it waits for.
    """
    unvisited = dict(peers)
    for rank in sorted(peers):
        chain: list[int] = []
        while rank in unvisited:
            chain.append(rank)
            rank = unvisited.pop(rank)
        if rank in chain:  # the walk has come back to a rank of its own
            cycle = chain[chain.index(rank) :]
            lowest = cycle.index(min(cycle))
            return cycle[lowest:] + cycle[:lowest]
    return []


def explain_hang(spec: Spec, outcome: Outcome) -> RunError:
    """Return the error of a run whose ranks still wait. It names what to look at first, and says
    where in the code the ranks are.
    """
    hang = Hang(spec, outcome)
    if outcome.calculated_until_s > hang.ended_s and not hang.faults:
        return _explain_as_slow(hang)
    error = explain_by_waits(hang)
    if not outcome.stacks:
        return error
    stacks = join_stacks(outcome.stacks, outcome.pids)
    is_in_users_code = any(place.is_users for place in stacks.places)
    if is_in_users_code and _do_stacks_explain_better(hang, stacks, error):
        error = replace(_explain_by_stacks(hang, stacks), waiting=error.waiting)
    return replace(error, stacks=stacks)


def _explain_as_slow(hang: Hang) -> RunError:
    """Return the error of a run whose ranks only sleep until their calculated steps are over."""
    needed = format_duration(hang.outcome.calculated_until_s)
    return RunError(
        code=ErrorCode.DEADLINE,
        what=hang.headline,
        evidence=f"The run needs at least {needed} (simulated).",
        cause="The run is only slow: no rank is stuck.",
        next="Raise --deadline.",
    )


def _do_stacks_explain_better(hang: Hang, stacks: Stacks, error: RunError) -> bool:
    """Return whether the ranks' stacks explain a hang better than `error`, which was derived from
    their phases and peers alone.
    """
    if any(place.blocks_worker for place in stacks.places):
        return True
    is_any_absent = any(place.phase in NOT_STARTED for place in stacks.places)
    # These causes lie outside the user's code, and `error` names them.
    if hang.spec.inject or is_any_absent or stacks.silent or hang.is_root_blocked():
        return False
    if not workload_of(hang.spec).forms_ring:  # so the spans name no rank
        return True
    # Peers connect in any order, so the one that an accepting rank's span names may have come.
    accepting = {rank for report in hang.outcome.stacks.values() for rank in report.accepting}
    is_unsure = error.peer is None or error.rank in accepting or error.peer in accepting
    return bool(stacks.cycle) or is_unsure


def _explain_by_stacks(hang: Hang, stacks: Stacks) -> RunError:
    """Return the error of a run in which at least one rank is stuck in the user's code."""
    # The places are sorted with the most suspicious first. Each case below narrows `places` to
    # those that the error lists, and sets `ranks` to the ranks that it blames.
    places, evidence = [place for place in stacks.places if place.is_users], []
    if places[0].blocks_worker:
        places, ranks = places[:1], places[0].ranks
        finding = "{} blocked a worker"
        cause = (
            "The code is in a long loop or a blocking call. All ranks of a worker share one "
            "thread, so none of them can continue."
        )
    elif stacks.cycle:
        ranks, in_cycle = stacks.cycle, set(stacks.cycle)
        # Keep only the ranks of the cycle, and the places at which they wait.
        places = [replace(place, ranks=sorted(in_cycle & set(place.ranks))) for place in places]
        places = [place for place in places if place.ranks]
        finding = "{} deadlocked"
        cause = "Each of these ranks waits for the next one, so none can continue."
        evidence.append(as_sentence(describe_cycle(stacks.cycle, stacks.cycle_is_guessed)))
    else:
        # A rank that waits for what another one should send is more likely a victim.
        places.sort(key=lambda place: bool(_RECEIVING_CALL.fullmatch(place.call or "")))
        ranks = places[0].ranks
        finding = "your code did not return in {}"
        cause = (
            "These ranks wait for a message, a key or a connection that no other rank has provided."
        )
    source_lines = []
    for place in places[:MAX_PLACES_NAMED]:
        source_lines.append(f"{place.file}:{place.line}")
        subject = f"{name_numbers('Rank', place.ranks)} {'is' if len(place.ranks) == 1 else 'are'}"
        evidence.append(f"{subject} at {source_lines[-1]}: {place.code}")
        if place.call == "connect_on_host":
            evidence.append("No rank of that host listens at this name.")
    listed_ranks = name_numbers("rank", (rank for place in places for rank in place.ranks))
    hint = "" if stacks.cycle else hang.deadline_hint  # more time does not end a deadlock
    return RunError(
        code=ErrorCode.WORKER_BLOCKED if places[0].blocks_worker else ErrorCode.HANG,
        what=f"{hang.headline}, because {finding.format(listed_ranks)}",
        evidence=evidence_lines(*evidence, hang.describe_stuck_keys()),
        cause=cause,
        next=f"Look at {join_words(list(dict.fromkeys(source_lines)))}.{hint}",
        rank=ranks[0],
        phase=next(place.phase for place in places if ranks[0] in place.ranks),
        # The next rank of the cycle; in a cycle of one that is the rank itself.
        peer=stacks.cycle[1 % len(stacks.cycle)] if stacks.cycle else None,
        worker=_reporting_worker(ranks[0], hang.outcome),
        ranks=ranks if len(ranks) > 1 else [],
    )


def _reporting_worker(rank: int, outcome: Outcome) -> int | None:
    """Return the index of the worker that has reported this rank's stack."""
    for name, report in outcome.stacks.items():
        if any(rank in place.ranks for place in report.places):
            return worker_index(name)
    return None
