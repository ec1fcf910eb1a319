"""Reports where each rank of a process waits, and what shows whom it waits for.

All of it is read from the ranks' frames when it is asked for, so it costs a run nothing until then.
In the user's code no span need name the peer: the connection or the store's key that a rank waits
on leads to it.
"""

import linecache
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from types import FrameType

from emucoll.formation.store_client import StoreClient
from emucoll.harness.results.stacks import Place
from emucoll.harness.runtime.ranks.frames import (
    call_name,
    call_stack,
    index_of_place,
    is_users,
    short_file_name,
    waiting_frames,
)
from emucoll.harness.runtime.rpc.messages import RankStacks
from emucoll.net.tcp import TcpChannel, TcpListener
from emucoll.programs.green import current_thread
from emucoll.rank import Job, Rank
from emucoll.sim.channel import VirtualChannel

MAX_VARIABLES = 8
"""The most local variables that are shown of a place."""
MAX_RANKS_WITH_VARIABLES = 16_384
"""The largest run in which every rank reports its variables, in case it is part of a cycle."""
MAX_SEARCH_DEPTH, MAX_ITEMS_SEARCHED = 3, 64
"""How deep, and through how many items of each container, a rank's sockets are looked for."""


def report_stacks(
    ranks: Sequence[Rank],
    first: int,
    tasks: Mapping[int, object],
    totals: Sequence[float],
    job: Job,
    running: FrameType | None = None,
) -> RankStacks:
    """Return the stacks of unfinished ranks, whose `totals` are 0. `first` is the number of the
    first rank, and `tasks` has the task of each started rank by its slot. `running` is the frame
    that a signal has interrupted, if the event loop is blocked.
    """
    report = RankStacks()
    places: dict[object, Place] = {}
    running_frames, running_thread = call_stack(running), current_thread()
    for rank in ranks:
        if totals[rank.slot]:
            continue
        number, frames = first + rank.slot, waiting_frames(tasks.get(rank.slot))
        blocks_worker = False
        is_running_thread = running_thread is not None and running_thread.process.rank is rank
        if is_running_thread or (frames and frames[-1] in running_frames):
            # This rank is not suspended but running: add the plain functions that it has called.
            # The stack of a program's thread has nothing else.
            start = 0 if is_running_thread else running_frames.index(frames[-1]) + 1
            frames += running_frames[start:]
            blocks_worker = any(map(is_users, frames))
            # Cut off what lies below the user's code, such as the signal's handler. If the rank is
            # in emucoll's own code, the signal has only caught it by chance, so no place is shown.
            frames = frames[: index_of_place(frames) + 1] if blocks_worker else []
        # Ranks that are at the same instructions share a place.
        key = (rank.phase, blocks_worker, *((id(frame.f_code), frame.f_lasti) for frame in frames))
        place = places.get(key)
        if place is None:
            phase = rank.trace.names[rank.phase]
            place = places[key] = _describe_place(frames, phase, blocks_worker)
        place.ranks.append(number)
        if place.is_users:  # emucoll's own code names its peers in spans; the user's need not
            _record_sockets_and_peer(report, number, rank, frames, job)
    report.places.extend(places.values())
    return report


def _describe_place(frames: list[FrameType], phase: str, blocks_worker: bool) -> Place:
    """Return the source location of a rank with these frames; the caller adds the ranks.
    `blocks_worker` is True if the rank is running there, and so blocks its worker's event loop.
    """
    if not frames:
        return Place(phase=phase)
    shown_index = index_of_place(frames)
    frame = frames[shown_index]
    return Place(
        phase=phase,
        file=short_file_name(frame),
        line=frame.f_lineno,
        function=frame.f_code.co_qualname,
        code=linecache.getline(frame.f_code.co_filename, frame.f_lineno).strip() or None,
        # The function that this line waits in, such as `Channel.recv`.
        call=call_name(frames[shown_index + 1]) if shown_index + 1 < len(frames) else None,
        callers=tuple(
            f"{short_file_name(caller)}:{caller.f_lineno} in {caller.f_code.co_qualname}"
            for caller in reversed(frames[:shown_index])
            if is_users(caller)
        ),
        variables=_integer_variables(frame) if is_users(frame) else {},
        is_users=is_users(frame),
        blocks_worker=blocks_worker,
    )


def _integer_variables(frame: FrameType) -> dict[str, str]:
    """Return the local variables that may be ranks: whole numbers, and short lists of them."""

    def may_be_ranks(value: object) -> bool:
        items = value if isinstance(value, list | tuple) else [value]
        return len(items) <= MAX_VARIABLES and all(
            type(item) is int and abs(item) < 2**31 for item in items
        )

    shown = ((name, repr(value)) for name, value in frame.f_locals.items() if may_be_ranks(value))
    return dict(islice(shown, MAX_VARIABLES))


def _record_sockets_and_peer(
    report: RankStacks, number: int, rank: Rank, frames: list[FrameType], job: Job
) -> None:
    """Add to `report` which sockets rank `number` holds, and whom or what it waits for."""
    # Its sockets, by which the controller finds the rank at the other end of a connection.
    for frame in filter(is_users, frames):
        for endpoint in _sockets_in(frame.f_locals, MAX_SEARCH_DEPTH):
            with suppress(OSError):  # it is closed
                name = _socket_name(endpoint)
                # What several ranks can reach, through an object that they share, has no owner.
                is_shared = report.owners.get(name, number) != number
                report.owners[name] = None if is_shared else number
    place = index_of_place(frames)
    # Its variables, which are shown if it turns out to be part of a deadlock.
    if job.nranks <= MAX_RANKS_WITH_VARIABLES:
        report.variables[number] = _integer_variables(frames[place])
    # Its peer: go through what the user's code has called, from the outside in, up to the first
    # method of a listener, a store client or a channel. `rank.peer` is what its span names, if any.
    for frame in frames[place + 1 :]:
        waited_on = frame.f_locals.get("self")
        if isinstance(rank.peer, int) and frame.f_code.co_name == "accept":
            report.accepting[number] = rank.peer
            return
        if isinstance(rank.peer, int) and isinstance(waited_on, StoreClient):
            report.peers[number] = rank.peer
            return
        if isinstance(waited_on, StoreClient):  # no span names a peer: guess it from the key
            peer = rank_in_key(frame.f_locals.get("key", b""), job)
            if peer is not None and peer != number:
                report.peers_by_key[number] = peer
            return
        if isinstance(waited_on, VirtualChannel):
            if (process := waited_on.peer.network.number) < job.nranks:  # servers come after ranks
                report.connected[number] = process
            return
        if isinstance(waited_on, TcpChannel):
            with suppress(OSError):  # the name that the other end has in `report.owners`
                report.far_ends[number] = f"{waited_on.peer_address()} {waited_on.own_address()}"
            return


def rank_in_key(key: bytes, job: Job) -> int | None:
    """Return the rank that probably sets a key of the store: the last number in it, the
    communicator's name aside. None if that is no rank.
    """
    numbers = re.findall(rb"\d{1,12}", key.replace(job.comm.encode(), b" "))
    return int(numbers[-1]) if numbers and int(numbers[-1]) < job.nranks else None


def _socket_name(endpoint: TcpChannel | TcpListener) -> str:
    """Return the name by which workers' reports refer to a socket: a listener's address, or a
    connection's own address and its peer's. Raises OSError if it is closed.
    """
    if isinstance(endpoint, TcpListener):
        return str(endpoint.address)
    return f"{endpoint.own_address()} {endpoint.peer_address()}"


def _sockets_in(value: object, depth: int) -> Iterator[TcpChannel | TcpListener]:
    """Yield the connections and listeners in a value, in its items, and in the attributes of the
    user's objects, down to `depth` levels.
    """
    if isinstance(value, TcpChannel | TcpListener):
        yield value
        return
    # The objects of emucoll's network are not the user's, and are not searched.
    if not depth or type(value).__module__.startswith("emucoll.net"):
        return
    if not isinstance(value, Mapping | list | tuple | set):
        value = getattr(value, "__dict__", {})
    assert isinstance(value, Mapping | list | tuple | set)
    for item in islice(value.values() if isinstance(value, Mapping) else value, MAX_ITEMS_SEARCHED):
        yield from _sockets_in(item, depth - 1)
