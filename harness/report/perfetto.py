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
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt

from emucoll.harness.results.analysis.notable_ranks import natural_sort_key
from emucoll.harness.results.analysis.span_nesting import SpanTree, nest_spans
from emucoll.harness.results.analysis.time_series import Counter, to_counters
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.spans import Recording, ServerSpans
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

    spans_per_rank = {}
    host, hosts = -1, result.spec.host_map
    for rank, spans in _spans_by_rank(recording, ranks):
        spans_per_rank[rank] = len(spans.named)
        if hosts.host_of(rank) != host:
            host = hosts.host_of(rank)
            pid = _RANK_TID + hosts.ranks_of(host).start
            tracks.append(_descriptor(_HOST | host, _process(pid, f"host {host}")))
        # A ThreadDescriptor (pid, tid, thread_name), below its host's track (parent_uuid).
        thread = message(4, number(1, pid), number(2, _RANK_TID + rank), text(5, ranks[rank]))
        tracks.append(_descriptor(_RANK | rank, number(5, _HOST | host), thread))
        # Slices on one track must nest, so spans that merely overlap go to further tracks.
        for lane, trees in enumerate(nest_spans(spans.named)):
            uuid = _RANK | rank
            if lane > 0:
                uuid = _LANE | rank * _CHILDREN + lane
                tracks.append(_track(uuid, f"{ranks[rank]}, side by side {lane}", _RANK | rank))
            events += strings.slices(uuid, trees, spans)

    counter_names = {}
    for index, name in enumerate(sorted(recording.series, key=natural_sort_key)):
        counters = to_counters(recording.series[name])
        counter_names[name] = [counter.name for counter in counters]
        tracks += _server_tracks(index, name, counters)
        events += _server_events(index, counters)

    served = {}
    for server, spans in _spans_by_server(recording, ranks):
        role, _, root_number = server.partition(" ")
        uuid = _SERVED | (int(root_number) + 1 if root_number else 0)
        parent = _SERVER | list(counter_names).index(role) if role in counter_names else None
        after_counters = number(12, _CHILDREN)  # sibling_order_rank
        tracks.append(_track(uuid, server, parent, after_counters))
        trees = [SpanTree(index, *span, []) for index, span in enumerate(spans.named)]
        events += strings.slices(uuid, trees, spans)
        served[server] = len(trees)

    first = _packet(strings.interned(), flags=_FIRST_PACKET)
    return PerfettoTrace(b"".join([first, *tracks, *events]), spans_per_rank, counter_names, served)


@dataclass(frozen=True)
class _Spans:
    """The spans of one rank or server, in the order of their ends."""

    named: list[tuple[str, int, int]]
    """The name, begin and end of each span; times are in ns."""
    phases: list[int]
    peers: list[int]


def _select_spans(
    columns: Recording | ServerSpans, indices: npt.NDArray[np.intp], phase_names: Sequence[str]
) -> _Spans:
    phases = columns.phase[indices].tolist()
    names = [phase_names[phase] for phase in phases]
    begins, ends = _to_ns(columns.begin[indices]), _to_ns(columns.end[indices])
    named = list(zip(names, begins, ends, strict=True))
    return _Spans(named, phases, columns.peer[indices].tolist())


def _spans_by_rank(recording: Recording, ranks: Iterable[int]) -> Iterator[tuple[int, _Spans]]:
    """Yield the ranks in ascending order with their spans, also ranks that have none."""
    chosen = np.array(sorted(ranks), dtype=np.int32)
    indices = np.flatnonzero(np.isin(recording.rank, chosen))
    by_rank = indices[np.argsort(recording.rank[indices], kind="stable")]
    bounds = np.searchsorted(recording.rank[by_rank], [*chosen, np.iinfo(np.int32).max])
    for rank, (start, stop) in zip(chosen.tolist(), itertools.pairwise(bounds), strict=True):
        yield rank, _select_spans(recording, by_rank[start:stop], recording.names)


def _spans_by_server(recording: Recording, ranks: Iterable[int]) -> Iterator[tuple[str, _Spans]]:
    """Yield each server's spans for these ranks, and the longest of the store and of all roots."""
    served = recording.served
    if served is None:
        return
    is_shown = np.isin(served.peer, np.array(sorted(ranks)))
    duration_s = served.end - served.begin
    for has_role in (served.server == PEER_STORE, served.server != PEER_STORE):
        indices = np.flatnonzero(has_role)
        longest_first = indices[np.argsort(-duration_s[indices], kind="stable")]
        is_shown[longest_first[:_MAX_LONGEST_SLICES]] = True
    for server in np.unique(served.server[is_shown]).tolist():
        indices = np.flatnonzero(is_shown & (served.server == server))
        name = "store" if server == PEER_STORE else f"root {server}"
        yield name, _select_spans(served, indices, recording.names)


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
        """Return the field TracePacket.interned_data: the names of events (field 2), the names of
        annotations (3) and their string values (29), each as a pair of iid and text.
        """
        names = [message(2, number(1, i + 1), text(2, name)) for i, name in enumerate(self._names)]
        annotations = [
            message(3, number(1, i + 1), text(2, name)) for i, name in enumerate(_ANNOTATIONS)
        ]
        values = {name: i + 1 for i, name in enumerate(self._names)} | self._others
        strings = [message(29, number(1, iid), text(2, name)) for name, iid in values.items()]
        return message(12, *names, *annotations, *strings)

    def slices(self, track: int, trees: list[SpanTree], spans: _Spans) -> Iterator[bytes]:
        """Yield the events of nested spans: each begins before those within it, and ends after
        them.
        """
        on_track = number(11, track)  # track_uuid
        for span in trees:
            details = self._details(span, spans)
            yield _event(span.begin, _SLICE_BEGIN, on_track, *details)
            yield from self.slices(track, span.within, spans)
            yield _event(span.end, _SLICE_END, on_track)

    def _details(self, span: SpanTree, spans: _Spans) -> Iterator[bytes]:
        """Yield a slice's name (name_iid), and its phase, peer and kind as DebugAnnotations
        (field 4), whose values are integers (4) or interned strings (17).
        """
        iid, peer = spans.phases[span.index] + 1, spans.peers[span.index]
        yield number(10, iid)
        yield message(4, number(1, _PHASE), number(17, iid))
        if peer >= 0:
            yield message(4, number(1, _PEER), number(4, peer))
        elif peer in _PEERS:
            yield message(4, number(1, _PEER), number(17, self._others[_PEERS[peer]]))
        if span.name in self._charged:
            yield message(4, number(1, _KIND), number(17, self._others["charged"]))


def _run_slices(result: RunResult, recording: Recording) -> Iterator[bytes]:
    """Yield a slice for the whole run, annotated with what was run, where, and of which kind the
    numbers are; and a slice for the formation within it.
    """
    last_s = float(recording.end.max()) if len(recording.end) else 0.0
    total_s = last_s if result.total_s is None else result.total_s
    [end] = _to_ns(np.array([total_s]))
    metadata: dict[str, Any] = {
        "kind": result.kind,
        "saturated": result.saturated,
        "wrong": result.wrong,
        "warnings": [warning.code for warning in result.warnings],
        "spec": msgspec.to_builtins(result.spec),
        "environment": msgspec.to_builtins(result.environment),
    }
    del metadata["spec"]["out"]  # it is wrong once the directory is moved
    track = number(11, _RUN)  # track_uuid
    annotations = _debug_annotations(4, metadata)
    yield _event(0, _SLICE_BEGIN, track, text(23, "run"), annotations)
    if result.formation is not None and result.formation.seconds is not None:
        [formed] = _to_ns(np.array([min(result.formation.seconds, total_s)]))
        yield _event(0, _SLICE_BEGIN, track, text(23, f"formation {result.formation.name}"))
        yield _event(formed, _SLICE_END, track)
    yield _event(end, _SLICE_END, track)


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
            packed = _debug_annotations(11, value)  # dict_entries
        case list() | tuple():
            packed = b"".join(_annotation(12, element) for element in value)  # array_values
        case _:
            packed = text(6, str(value))
    return message(field, name, packed)


def _server_tracks(index: int, name: str, counters: list[Counter]) -> Iterator[bytes]:
    """Yield the track of a server's process, and below it one for each counter, in their order."""
    parent = _SERVER | index
    yield _descriptor(parent, _process(index + 1, name), _EXPLICIT)
    for position, counter in enumerate(counters):
        # A CounterDescriptor (field 8) has either a well-known unit or a unit_name.
        unit = number(3, _SIZE_BYTES) if counter.unit == "bytes" else text(6, counter.unit)
        order = number(12, position)  # sibling_order_rank
        yield _track(_counter_track(index, position), counter.name, parent, message(8, unit), order)


def _server_events(index: int, counters: list[Counter]) -> Iterator[bytes]:
    """Yield a counter event (double_counter_value, field 44) for each sample of a server."""
    for position, counter in enumerate(counters):
        track = number(11, _counter_track(index, position))  # track_uuid
        for at_ns, value in zip(_to_ns(counter.at_s), counter.values.tolist(), strict=True):
            yield _event(max(at_ns, _FIRST_NS), _COUNTER, track, double(44, value))


def _counter_track(server: int, position: int) -> int:
    """Return the uuid of a server's counter track."""
    return _COUNTER_TRACK | server * _CHILDREN + position


def _process(pid: int, name: str) -> bytes:
    """Return the field TrackDescriptor.process, which makes a track a process."""
    return message(3, number(1, pid), text(6, name))


def _track(uuid: int, name: str, parent: int | None = None, *fields: bytes) -> bytes:
    """Return the descriptor of a track that is neither a process nor a thread."""
    within = () if parent is None else (number(5, parent),)  # parent_uuid
    return _descriptor(uuid, *within, text(2, name), *fields)


def _descriptor(uuid: int, *fields: bytes) -> bytes:
    """Return a packet with a TrackDescriptor (field 60) that has these further fields."""
    return _packet(message(60, number(1, uuid), *fields))


def _event(at_ns: int, *fields: bytes) -> bytes:
    """Return a packet with a timestamp (field 8) and a TrackEvent (11) that has these fields."""
    return _packet(number(8, at_ns), message(11, *fields))


def _packet(*fields: bytes, flags: bytes = _NEXT_PACKET) -> bytes:
    """Return one packet of the trace (the field Trace.packet)."""
    return message(1, *fields, _SEQUENCE, flags)
