"""Writes a run's recording as a trace for Perfetto's UI (ui.perfetto.dev): chosen ranks, and all
servers.

An emulated host is shown as a process, a rank as a thread of it, and a span as a slice. Root, store
and workers are processes with counters. A server also has slices of what it did for the chosen
ranks, and of what took it longest. Times are ns since the start barrier, as in the recording. The
same result and recording always give the same bytes: ids are calculated, and nothing is read from
the machine.

The messages are Perfetto's TracePacket, TrackDescriptor and TrackEvent, with the field numbers of
protos/perfetto/trace in its source. All packets belong to one sequence. The first packet begins it
and holds the texts that events refer to by number (interned data); then come the tracks, and the
events last.
"""

import itertools
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt

from emucoll.harness.results.analysis.notable_ranks import natural_sort_key
from emucoll.harness.results.analysis.span_nesting import SpanTree, nest
from emucoll.harness.results.analysis.time_series import Counter, counters_of
from emucoll.harness.results.recording import Recording
from emucoll.harness.results.schema import RunResult
from emucoll.spans import PEER_ALL, PEER_ROOT, PEER_STORE
from emucoll.wire.protobuf import double, message, number, text

_SEQUENCE = number(10, 1)
"""The field trusted_packet_sequence_id: all packets have the same."""
_FIRST_PACKET, _NEXT_PACKET = number(13, 1), number(13, 2)
"""The field sequence_flags: forget all interned data, or rely on the data that came before."""
_SLICE_BEGIN, _SLICE_END, _COUNTER = (number(9, kind) for kind in (1, 2, 4))
_SIZE_BYTES = 3
_FIRST_NS = 1
"""The earliest time of a counter's value, in ns: older UIs (2022) fail where it is 0."""
_EXPLICIT = number(11, 3)
"""The field child_ordering: children are sorted by the rank that each of them gives."""

_RUN = 1
_HOST, _RANK, _LANE, _SERVER, _COUNTER_TRACK, _SERVED = (kind << 44 for kind in range(1, 7))
"""The upper bits of a track's uuid, which say what kind of track it is. The lower bits say of which
rank, host or server.
"""
_CHILDREN = 1 << 12
"""The number of uuids kept for the lanes of a rank, and for the counters of a server."""
_RANK_TID = 1_000_000
"""The thread id of rank 0, so that the last digits of a rank's thread id are its number. A host's
process id is its first rank's thread id, as a process has the id of its main thread. Servers have
lower process ids.
"""

_MAX_LONGEST_SLICES = 1000
"""The number of longest slices that are shown of the store, and of all roots together, even where
they were for ranks that are not chosen.
"""

_PHASE, _PEER, _KIND = range(1, 4)
"""The numbers (iids) of the annotations' names."""
_ANNOTATIONS = ("phase", "peer", "kind")
_PEERS = {PEER_ROOT: "root", PEER_STORE: "store", PEER_ALL: "all ranks"}


@dataclass(frozen=True)
class PerfettoTrace:
    """A trace, and what it contains."""

    data: bytes
    spans: dict[int, int]
    """The number of spans by rank."""
    counters: dict[str, list[str]]
    """The names of the counter tracks by process."""
    served: dict[str, int]
    """The number of slices by server."""


def build_trace(result: RunResult, recording: Recording, ranks: dict[int, str]) -> PerfettoTrace:
    """Return a trace of the ranks in `ranks`, which maps each to its name in the trace (see
    `emucoll.harness.results.analysis.notable_ranks`), and of all servers and workers.
    """
    assert result.spec is not None
    strings = _Strings(result, recording)
    tracks = [_track(_RUN, f"run ({result.kind})")]
    events = [*_run_slices(result, recording)]
    spans_of = {}
    host, hosts = -1, result.spec.host_map
    for rank, spans in _spans_by_rank(recording, ranks):
        spans_of[rank] = len(spans.named)
        if hosts.host_of(rank) != host:
            host = hosts.host_of(rank)
            pid = _RANK_TID + hosts.ranks_of(host).start
            process = message(3, number(1, pid), text(6, f"host {host}"))
            tracks.append(_descriptor(_HOST | host, process))
        thread = message(4, number(1, pid), number(2, _RANK_TID + rank), text(5, ranks[rank]))
        tracks.append(_descriptor(_RANK | rank, number(5, _HOST | host), thread))
        for lane, top in enumerate(nest(spans.named)):
            uuid = _RANK | rank
            if lane > 0:
                uuid = _LANE | rank * _CHILDREN + lane
                tracks.append(_track(uuid, f"{ranks[rank]}, side by side {lane}", _RANK | rank))
            events += strings.slices(uuid, top, spans)
    counters = {}
    for index, name in enumerate(sorted(recording.series, key=natural_sort_key)):
        found = counters_of(recording.series[name])
        counters[name] = [counter.name for counter in found]
        tracks += _server_tracks(index, name, found)
        events += _server_events(index, found)
    served = {}
    for server, spans in _spans_by_server(recording, ranks):
        role, _, iroot = server.partition(" ")
        uuid = _SERVED | (int(iroot) + 1 if iroot else 0)
        parent = _SERVER | list(counters).index(role) if role in counters else None
        tracks.append(_track(uuid, server, parent, number(12, _CHILDREN)))
        top = [SpanTree(at, *each, []) for at, each in enumerate(spans.named)]
        events += strings.slices(uuid, top, spans)
        served[server] = len(top)
    first = _packet(strings.interned(), flags=_FIRST_PACKET)
    return PerfettoTrace(b"".join([first, *tracks, *events]), spans_of, counters, served)


@dataclass(frozen=True)
class _Spans:
    """The spans of one rank or server, in the order of their ends."""

    named: list[tuple[str, int, int]]
    """The name, begin and end of each span; times are in ns."""
    phases: list[int]
    peers: list[int]


def _spans_by_rank(recording: Recording, ranks: Iterable[int]) -> Iterator[tuple[int, _Spans]]:
    """Yield the spans of each rank in ascending order, also of ranks that have none."""
    chosen = np.array(sorted(ranks), dtype=np.int32)
    here = np.flatnonzero(np.isin(recording.rank, chosen))
    order = here[np.argsort(recording.rank[here], kind="stable")]
    bounds = np.searchsorted(recording.rank[order], [*chosen, np.iinfo(np.int32).max])
    for rank, (first, last) in zip(chosen.tolist(), itertools.pairwise(bounds), strict=True):
        of_rank = order[first:last]
        phases = recording.phase[of_rank].tolist()
        begins, ends = _to_ns(recording.begin[of_rank]), _to_ns(recording.end[of_rank])
        names = (recording.names[phase] for phase in phases)
        named = list(zip(names, begins, ends, strict=True))
        yield rank, _Spans(named, phases, recording.peer[of_rank].tolist())


def _spans_by_server(recording: Recording, ranks: Iterable[int]) -> Iterator[tuple[str, _Spans]]:
    """Yield each server's spans for these ranks, and the longest of the store and of all roots."""
    served = recording.served
    if served is None:
        return
    shown = np.isin(served.peer, np.array(sorted(ranks)))
    took_s = served.end - served.begin
    for of_role in (served.server == PEER_STORE, served.server != PEER_STORE):
        places = np.flatnonzero(of_role)
        shown[places[np.argsort(-took_s[places], kind="stable")[:_MAX_LONGEST_SLICES]]] = True
    for server in np.unique(served.server[shown]).tolist():
        mine = np.flatnonzero(shown & (served.server == server))
        phases = served.phase[mine].tolist()
        begins, ends = _to_ns(served.begin[mine]), _to_ns(served.end[mine])
        names = (recording.names[phase] for phase in phases)
        named = list(zip(names, begins, ends, strict=True))
        name = "store" if server == PEER_STORE else f"root {server}"
        yield name, _Spans(named, phases, served.peer[mine].tolist())


def _to_ns(times_s: npt.NDArray[np.float64]) -> list[int]:
    """Convert seconds to whole ns. Rounding keeps spans nested that were nested."""
    whole: list[int] = np.rint(np.maximum(times_s, 0.0) * 1e9).astype(np.int64).tolist()
    return whole


class _Strings:
    """The texts that slices refer to by number. A phase's number is its index + 1."""

    def __init__(self, result: RunResult, recording: Recording) -> None:
        self._names = recording.names
        self._charged = {phase.name for phase in result.phases if phase.kind == "charged"}
        others = [*_PEERS.values(), "charged"]
        self._others = {name: len(self._names) + 1 + i for i, name in enumerate(others)}

    def interned(self) -> bytes:
        """Return the field TracePacket.interned_data, which holds all texts."""
        names = [message(2, number(1, i + 1), text(2, name)) for i, name in enumerate(self._names)]
        annotations = [
            message(3, number(1, i + 1), text(2, name)) for i, name in enumerate(_ANNOTATIONS)
        ]
        values = {name: i + 1 for i, name in enumerate(self._names)} | self._others
        strings = [message(29, number(1, iid), text(2, name)) for name, iid in values.items()]
        return message(12, *names, *annotations, *strings)

    def slices(self, track: int, top: list[SpanTree], spans: _Spans) -> Iterator[bytes]:
        """Yield the events of nested spans: each begins before those within it, and ends after
        them.
        """
        on_track = number(11, track)
        for each in top:
            details = self._details(each, spans)
            yield _event(each.begin, _SLICE_BEGIN, on_track, *details)
            yield from self.slices(track, each.within, spans)
            yield _event(each.end, _SLICE_END, on_track)

    def _details(self, each: SpanTree, spans: _Spans) -> Iterator[bytes]:
        """Yield a slice's name and annotations."""
        iid, peer = spans.phases[each.index] + 1, spans.peers[each.index]
        yield number(10, iid)
        yield message(4, number(1, _PHASE), number(17, iid))
        if peer >= 0:
            yield message(4, number(1, _PEER), number(4, peer))
        elif peer in _PEERS:
            yield message(4, number(1, _PEER), number(17, self._others[_PEERS[peer]]))
        if each.name in self._charged:
            yield message(4, number(1, _KIND), number(17, self._others["charged"]))


def _run_slices(result: RunResult, recording: Recording) -> Iterator[bytes]:
    """Yield a slice for the whole run, annotated with what was run, where, and of which kind the
    numbers are; and a slice for the formation within it.
    """
    last_s = float(recording.end.max()) if len(recording.end) else 0.0
    total_s = last_s if result.total_s is None else result.total_s
    [end] = _to_ns(np.array([total_s]))
    said: dict[str, Any] = {
        "kind": result.kind,
        "saturated": result.saturated,
        "wrong": result.wrong,
        "warnings": [warning.code for warning in result.warnings],
        "spec": _fields(result.spec),
        "environment": _fields(result.environment),
    }
    del said["spec"]["out"]  # says nothing about the run, and is wrong once the directory is moved
    track = number(11, _RUN)
    annotations = _debug_annotations(4, said)
    yield _event(0, _SLICE_BEGIN, track, text(23, "run"), annotations)
    if result.formation is not None and result.formation.seconds is not None:
        [formed] = _to_ns(np.array([min(result.formation.seconds, total_s)]))
        yield _event(0, _SLICE_BEGIN, track, text(23, f"formation {result.formation.name}"))
        yield _event(formed, _SLICE_END, track)
    yield _event(end, _SLICE_END, track)


def _fields(value: msgspec.Struct | None) -> Any:
    """Return a Struct's fields as a dict; None has none."""
    return {} if value is None else msgspec.to_builtins(value)


def _debug_annotations(field: int, values: Mapping[str, Any]) -> bytes:
    """Return a DebugAnnotation for each name; values that are None or empty are left out."""
    return b"".join(
        _annotation(field, value, text(10, name))
        for name, value in values.items()
        if value not in (None, [], (), {})
    )


def _annotation(field: int, value: Any, name: bytes = b"") -> bytes:
    """Return a value as a DebugAnnotation, in field number `field` of the message around it."""
    match value:
        case bool():
            packed = number(2, value)
        case int():
            packed = number(4, value)
        case float():
            packed = double(5, value)
        case dict():
            packed = _debug_annotations(11, value)
        case list() | tuple():
            packed = b"".join(_annotation(12, each) for each in value)
        case _:
            packed = text(6, str(value))
    return message(field, name, packed)


def _server_tracks(index: int, name: str, counters: list[Counter]) -> Iterator[bytes]:
    """Yield the track of a server's process, and below it one for each counter, in their order."""
    parent = _SERVER | index
    process = message(3, number(1, index + 1), text(6, name))
    yield _descriptor(parent, process, _EXPLICIT)
    for place, counter in enumerate(counters):
        unit = number(3, _SIZE_BYTES) if counter.unit == "bytes" else text(6, counter.unit)
        order = number(12, place)
        yield _track(_counter_track(index, place), counter.name, parent, message(8, unit), order)


def _server_events(index: int, counters: list[Counter]) -> Iterator[bytes]:
    """Yield an event for each value of the counters."""
    for place, counter in enumerate(counters):
        track = number(11, _counter_track(index, place))
        for at_ns, value in zip(_to_ns(counter.at_s), counter.values.tolist(), strict=True):
            yield _event(max(at_ns, _FIRST_NS), _COUNTER, track, double(44, value))


def _counter_track(server: int, place: int) -> int:
    """Return the uuid of a server's counter track."""
    return _COUNTER_TRACK | server * _CHILDREN + place


def _track(uuid: int, name: str, parent: int | None = None, *fields: bytes) -> bytes:
    """Return the descriptor of a track that is neither a process nor a thread."""
    within = () if parent is None else (number(5, parent),)
    return _descriptor(uuid, *within, text(2, name), *fields)


def _descriptor(uuid: int, *fields: bytes) -> bytes:
    """Return a packet that describes a track."""
    return _packet(message(60, number(1, uuid), *fields))


def _event(at_ns: int, *fields: bytes) -> bytes:
    """Return a packet with an event at `at_ns`."""
    return _packet(number(8, at_ns), message(11, *fields))


def _packet(*fields: bytes, flags: bytes = _NEXT_PACKET) -> bytes:
    """Return one packet of the trace (the field Trace.packet)."""
    return message(1, *fields, _SEQUENCE, flags)
