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
from types import SimpleNamespace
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

# The numbers of the fields that are written, by the names of Perfetto's messages and fields.
_TracePacket = SimpleNamespace(
    timestamp=8, sequence_id=10, track_event=11, interned_data=12, flags=13, track_descriptor=60
)
_TrackDescriptor = SimpleNamespace(
    uuid=1, name=2, process=3, thread=4, parent_uuid=5, counter=8, child_ordering=11,
    sibling_order_rank=12,
)  # fmt: skip
_ProcessDescriptor = SimpleNamespace(pid=1, process_name=6)
_ThreadDescriptor = SimpleNamespace(pid=1, tid=2, thread_name=5)
_CounterDescriptor = SimpleNamespace(unit=3, unit_name=6)
_TrackEvent = SimpleNamespace(
    debug_annotations=4, type=9, name_iid=10, track_uuid=11, name=23, double_counter_value=44
)
_DebugAnnotation = SimpleNamespace(
    name_iid=1, bool_value=2, int_value=4, double_value=5, string_value=6, name=10,
    dict_entries=11, array_values=12, string_value_iid=17,
)  # fmt: skip
_InternedData = SimpleNamespace(event_names=2, annotation_names=3, annotation_string_values=29)

_SEQUENCE_ID = number(_TracePacket.sequence_id, 1)
"""The field trusted_packet_sequence_id: all packets have the same."""
_FIRST_PACKET, _NEXT_PACKET = number(_TracePacket.flags, 1), number(_TracePacket.flags, 2)
"""The field sequence_flags: forget all interned data, or rely on the data that came before."""
_SLICE_BEGIN, _SLICE_END, _COUNTER_SAMPLE = (number(_TrackEvent.type, kind) for kind in (1, 2, 4))
_UNIT_BYTES = 3
_FIRST_NS = 1
"""The earliest time of a counter's value, in ns: older UIs (2022) fail where it is 0."""
_EXPLICIT_CHILD_ORDER = number(_TrackDescriptor.child_ordering, 3)
"""The field child_ordering: children are sorted by the rank that each of them gives."""

_RUN_UUID = 1
_HOST_UUID, _RANK_UUID, _LANE_UUID = 1 << 44, 2 << 44, 3 << 44
_SERVER_UUID, _COUNTER_UUID, _WORK_UUID = 4 << 44, 5 << 44, 6 << 44
"""The upper bits of a track's uuid, which say what kind of track it is. The lower bits say of which
rank, host or server.
"""
_MAX_CHILD_TRACKS = 1 << 12
"""The number of uuids kept for the lanes of a rank, and for the counters of a server."""
_TID_OF_RANK_0 = 1_000_000
"""The thread id of rank 0, so that the last digits of a rank's thread id are its number. A host's
process id is its first rank's thread id, as a process has the id of its main thread. Servers have
lower process ids.
"""

_MAX_LONGEST_SLICES = 1000
"""The number of longest slices that are shown of the store, and of all roots together, even where
they were for ranks that are not chosen.
"""

_PHASE_IID, _PEER_IID, _KIND_IID = range(1, 4)
"""The numbers (iids) of the annotations' names."""
_ANNOTATION_NAMES = ("phase", "peer", "kind")
_PEER_NAMES = {PEER_ROOT: "root", PEER_STORE: "store", PEER_ALL: "all ranks"}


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
    """Return a run's recording as a Perfetto trace, with all servers and workers, and with the
    ranks in `ranks`, which maps each to its name in the trace.
    """
    assert result.spec is not None
    encoder = _SliceEncoder(result, recording)
    tracks = [_track(_RUN_UUID, f"run ({result.kind})")]
    events = [*_run_slices(result, recording)]

    # Each rank is shown as a thread, and its host as a process. The ranks come in ascending order.
    # A track's uuid has the kind of track in its upper bits, and a number in its lower ones.
    spans_per_rank = {}
    host, hosts = -1, result.spec.host_map
    for rank, spans in _spans_by_rank(recording, ranks):
        spans_per_rank[rank] = len(spans.intervals)
        if hosts.host_of(rank) != host:
            host = hosts.host_of(rank)
            # A process has the id of its main thread, which is here the host's first rank.
            pid = _TID_OF_RANK_0 + hosts.ranks_of(host).start
            tracks.append(_descriptor(_HOST_UUID | host, _process(pid, f"host {host}")))
        below_host = number(_TrackDescriptor.parent_uuid, _HOST_UUID | host)
        thread = _thread(pid, tid=_TID_OF_RANK_0 + rank, name=ranks[rank])
        tracks.append(_descriptor(_RANK_UUID | rank, below_host, thread))
        # Slices on one track must nest, so spans that merely overlap go to further tracks (lanes).
        for lane, trees in enumerate(nest_spans(spans.intervals)):
            uuid = _RANK_UUID | rank
            if lane > 0:
                uuid = _LANE_UUID | (rank * _MAX_CHILD_TRACKS + lane)
                name = f"{ranks[rank]}, side by side {lane}"
                tracks.append(_track(uuid, name, parent=_RANK_UUID | rank))
            events += encoder.slices(uuid, trees, spans)

    # Each sampled server or worker is shown as a process, with a track for each of its counters.
    counter_names = {}
    for index, name in enumerate(sorted(recording.series, key=natural_sort_key)):
        counters = to_counters(recording.series[name])
        counter_names[name] = [counter.name for counter in counters]
        tracks += _server_tracks(index, name, counters)
        events += _server_events(index, counters)

    # The work of each server is a further track, within its process if that was sampled.
    spans_per_server = {}
    for server, spans in _spans_by_server(recording, ranks):
        role, _, root_number = server.partition(" ")  # "store", or "root 0"
        uuid = _WORK_UUID | (int(root_number) + 1 if root_number else 0)
        parent = _SERVER_UUID | list(counter_names).index(role) if role in counter_names else None
        after_counters = number(_TrackDescriptor.sibling_order_rank, _MAX_CHILD_TRACKS)
        tracks.append(_track(uuid, server, parent, after_counters))
        trees = [SpanTree(index, *span, within=[]) for index, span in enumerate(spans.intervals)]
        events += encoder.slices(uuid, trees, spans)
        spans_per_server[server] = len(trees)

    string_table = _packet(encoder.interned_data(), flags=_FIRST_PACKET)
    data = b"".join([string_table, *tracks, *events])
    return PerfettoTrace(data, spans_per_rank, counter_names, spans_per_server)


@dataclass(frozen=True)
class _Spans:
    """The spans of one rank or server, in the order of their ends."""

    intervals: list[tuple[str, int, int]]
    """The name, begin and end of each span; times are in ns."""
    phases: list[int]
    peers: list[int]


def _select_spans(
    columns: Recording | ServerSpans, indices: npt.NDArray[np.intp], phase_names: Sequence[str]
) -> _Spans:
    """Copy the spans at `indices` from the arrays of `columns` into lists, with times in ns."""
    phases = columns.phase[indices].tolist()
    names = [phase_names[phase] for phase in phases]
    begins, ends = _to_ns(columns.begin[indices]), _to_ns(columns.end[indices])
    intervals = list(zip(names, begins, ends, strict=True))
    return _Spans(intervals, phases, columns.peer[indices].tolist())


def _spans_by_rank(recording: Recording, ranks: Iterable[int]) -> Iterator[tuple[int, _Spans]]:
    """Yield the ranks in ascending order with their spans, also ranks that have none."""
    chosen = np.array(sorted(ranks), dtype=np.int32)
    indices = np.flatnonzero(np.isin(recording.rank, chosen))
    by_rank = indices[np.argsort(recording.rank[indices], kind="stable")]
    # Find where each rank's spans begin. A number above all ranks gives the end of the last one's.
    bounds = np.searchsorted(recording.rank[by_rank], [*chosen, np.iinfo(np.int32).max])
    for rank, (start, stop) in zip(chosen.tolist(), itertools.pairwise(bounds), strict=True):
        yield rank, _select_spans(recording, by_rank[start:stop], recording.names)


def _spans_by_server(recording: Recording, ranks: Iterable[int]) -> Iterator[tuple[str, _Spans]]:
    """Yield the name of each server, with those of its spans that the trace shows: the spans in
    which it served one of `ranks`, and the longest ones whichever rank they were for.
    """
    served = recording.served
    if served is None:
        return
    is_shown = np.isin(served.peer, np.array(sorted(ranks)))
    duration_s = served.end - served.begin
    # The longest spans are chosen once among the store's, and once among those of all roots.
    for is_candidate in (served.server == PEER_STORE, served.server != PEER_STORE):
        indices = np.flatnonzero(is_candidate)
        longest_first = indices[np.argsort(-duration_s[indices], kind="stable")]
        is_shown[longest_first[:_MAX_LONGEST_SLICES]] = True
    for server in np.unique(served.server[is_shown]).tolist():
        indices = np.flatnonzero(is_shown & (served.server == server))
        name = "store" if server == PEER_STORE else f"root {server}"
        yield name, _select_spans(served, indices, recording.names)


def _to_ns(times_s: npt.NDArray[np.float64]) -> list[int]:
    """Convert seconds to whole ns; negative times become 0. Nested spans stay nested."""
    whole: list[int] = np.rint(np.maximum(times_s, 0.0) * 1e9).astype(np.int64).tolist()
    return whole


class _SliceEncoder:
    """Encodes spans as slices, which refer to their texts by number (Perfetto's interned ids, or
    iids). A phase's iid is its index + 1.
    """

    def __init__(self, result: RunResult, recording: Recording) -> None:
        """Give each text that slices refer to its interned id (iid). The phases' names have the
        iids from 1 on, and the other texts follow them.
        """
        self._phase_names = recording.names
        self._charged_phases = {phase.name for phase in result.phases if phase.kind == "charged"}
        other_texts = [*_PEER_NAMES.values(), "charged"]
        numbered = enumerate(other_texts, start=len(self._phase_names) + 1)
        self._other_iids = {name: iid for iid, name in numbered}

    def interned_data(self) -> bytes:
        """Return the protobuf field with the trace's string table: the texts to which events refer
        by an interned id (iid). A phase's name is both an event's name and an annotation's value.
        """

        def entries(field: int, texts: Iterable[tuple[int, str]]) -> list[bytes]:
            """Return for each text a message in `field`, with its iid (field 1) and itself (2)."""
            return [message(field, number(1, iid), text(2, name)) for iid, name in texts]

        phases = list(enumerate(self._phase_names, start=1))
        names = entries(_InternedData.event_names, phases)
        annotations = entries(_InternedData.annotation_names, enumerate(_ANNOTATION_NAMES, start=1))
        value_iids = {name: iid for iid, name in phases} | self._other_iids
        value_texts = [(iid, name) for name, iid in value_iids.items()]
        values = entries(_InternedData.annotation_string_values, value_texts)
        return message(_TracePacket.interned_data, *names, *annotations, *values)

    def slices(self, track: int, trees: list[SpanTree], spans: _Spans) -> Iterator[bytes]:
        """Yield a begin and an end event for each span in `trees`, with the events of its children
        between them. `track` is the uuid of their track, and `spans` has their phases and peers.
        """
        on_track = number(_TrackEvent.track_uuid, track)
        for span in trees:
            details = self._name_and_annotations(span, spans)
            yield _event(span.begin, _SLICE_BEGIN, on_track, *details)
            yield from self.slices(track, span.within, spans)
            yield _event(span.end, _SLICE_END, on_track)

    def _name_and_annotations(self, span: SpanTree, spans: _Spans) -> Iterator[bytes]:
        """Yield the protobuf fields that describe a slice: its name, and annotations with its
        phase, with the peer that it waited for, and with whether its time was charged (timed on
        one rank, and then let pass on all). Texts are given by their interned ids (iids).
        """

        def annotate(name_iid: int, value_field: int, value: int) -> bytes:
            """Return a DebugAnnotation whose value is an integer, or the iid of a text."""
            name = number(_DebugAnnotation.name_iid, name_iid)
            return message(_TrackEvent.debug_annotations, name, number(value_field, value))

        as_text = _DebugAnnotation.string_value_iid
        phase_iid, peer = spans.phases[span.index] + 1, spans.peers[span.index]  # iids count from 1
        yield number(_TrackEvent.name_iid, phase_iid)
        yield annotate(_PHASE_IID, as_text, phase_iid)
        if peer >= 0:  # a rank; negative codes stand for a server, for all ranks, or for no peer
            yield annotate(_PEER_IID, _DebugAnnotation.int_value, peer)
        elif peer in _PEER_NAMES:
            yield annotate(_PEER_IID, as_text, self._other_iids[_PEER_NAMES[peer]])
        if span.name in self._charged_phases:
            yield annotate(_KIND_IID, as_text, self._other_iids["charged"])


def _run_slices(result: RunResult, recording: Recording) -> Iterator[bytes]:
    """Yield the events of two Perfetto slices that begin at time 0: the whole run, annotated with
    its options, machine and warnings, and within it the ring formation (bootstrap).
    """
    last_span_end_s = float(recording.end.max()) if len(recording.end) else 0.0
    total_s = last_span_end_s if result.total_s is None else result.total_s
    [end_ns] = _to_ns(np.array([total_s]))
    metadata: dict[str, Any] = {
        "kind": result.kind,
        "saturated": result.saturated,
        "wrong": result.wrong,
        "warnings": [warning.code for warning in result.warnings],
        "spec": msgspec.to_builtins(result.spec),
        "environment": msgspec.to_builtins(result.environment),
    }
    del metadata["spec"]["out"]  # the path of --out is wrong once the directory is moved
    track = number(_TrackEvent.track_uuid, _RUN_UUID)
    annotations = _debug_annotations(_TrackEvent.debug_annotations, metadata)
    yield _event(0, _SLICE_BEGIN, track, text(_TrackEvent.name, "run"), annotations)
    if result.formation is not None and result.formation.seconds is not None:
        # Slices must nest, so this one may not end after the run's.
        [formed_ns] = _to_ns(np.array([min(result.formation.seconds, total_s)]))
        name = text(_TrackEvent.name, f"formation {result.formation.name}")
        yield _event(0, _SLICE_BEGIN, track, name)
        yield _event(formed_ns, _SLICE_END, track)
    yield _event(end_ns, _SLICE_END, track)


def _debug_annotations(field: int, values: Mapping[str, Any]) -> bytes:
    """Encode each item of `values` as a DebugAnnotation, in the protobuf field with the number
    `field`. Values that are None or empty are left out.
    """
    return b"".join(
        _annotation(field, value, text(_DebugAnnotation.name, name))
        for name, value in values.items()
        if value not in (None, [], (), {})
    )


def _annotation(field: int, value: Any, name: bytes = b"") -> bytes:
    """Encode a value as a DebugAnnotation, in field number `field` of the message around it. `name`
    is the annotation's encoded name; the elements of a list have none.
    """
    match value:
        case bool():
            packed = number(_DebugAnnotation.bool_value, value)
        case int():
            packed = number(_DebugAnnotation.int_value, value)
        case float():
            packed = double(_DebugAnnotation.double_value, value)
        case dict():
            packed = _debug_annotations(_DebugAnnotation.dict_entries, value)
        case list() | tuple():
            packed = b"".join(_annotation(_DebugAnnotation.array_values, item) for item in value)
        case _:
            packed = text(_DebugAnnotation.string_value, str(value))
    return message(field, name, packed)


def _server_tracks(index: int, name: str, counters: list[Counter]) -> Iterator[bytes]:
    """Yield the track of the server or worker process with this `index`, and below it a track for
    each of its counters, in their order.
    """
    parent = _SERVER_UUID | index
    yield _descriptor(parent, _process(pid=index + 1, name=name), _EXPLICIT_CHILD_ORDER)
    for position, counter in enumerate(counters):
        unit = text(_CounterDescriptor.unit_name, counter.unit)
        if counter.unit == "bytes":  # Perfetto has a code for this unit
            unit = number(_CounterDescriptor.unit, _UNIT_BYTES)
        as_counter = message(_TrackDescriptor.counter, unit)
        order = number(_TrackDescriptor.sibling_order_rank, position)
        yield _track(_counter_uuid(index, position), counter.name, parent, as_counter, order)


def _server_events(index: int, counters: list[Counter]) -> Iterator[bytes]:
    """Yield an event for each sample of each counter of the server or worker with this `index`."""
    for position, counter in enumerate(counters):
        track = number(_TrackEvent.track_uuid, _counter_uuid(index, position))
        for at_ns, value in zip(_to_ns(counter.at_s), counter.values.tolist(), strict=True):
            sample = double(_TrackEvent.double_counter_value, value)
            # Older versions of Perfetto's UI fail on a sample at time 0.
            yield _event(max(at_ns, _FIRST_NS), _COUNTER_SAMPLE, track, sample)


def _counter_uuid(server: int, position: int) -> int:
    """Return the uuid of the track for the counter at `position` among those of a server."""
    return _COUNTER_UUID | (server * _MAX_CHILD_TRACKS + position)


def _process(pid: int, name: str) -> bytes:
    """Return the protobuf field that makes Perfetto show a track as a process."""
    fields = number(_ProcessDescriptor.pid, pid), text(_ProcessDescriptor.process_name, name)
    return message(_TrackDescriptor.process, *fields)


def _thread(pid: int, tid: int, name: str) -> bytes:
    """Return the protobuf field that makes Perfetto show a track as a thread of process `pid`."""
    ids = number(_ThreadDescriptor.pid, pid), number(_ThreadDescriptor.tid, tid)
    return message(_TrackDescriptor.thread, *ids, text(_ThreadDescriptor.thread_name, name))


def _track(uuid: int, name: str, parent: int | None = None, *fields: bytes) -> bytes:
    """Return the packet that declares a named track, below the track whose uuid is `parent`.
    `fields` are further encoded fields of its TrackDescriptor.
    """
    parent_field = () if parent is None else (number(_TrackDescriptor.parent_uuid, parent),)
    return _descriptor(uuid, *parent_field, text(_TrackDescriptor.name, name), *fields)


def _descriptor(uuid: int, *fields: bytes) -> bytes:
    """Return a packet with a TrackDescriptor that has this uuid and these encoded fields."""
    uuid_field = number(_TrackDescriptor.uuid, uuid)
    return _packet(message(_TracePacket.track_descriptor, uuid_field, *fields))


def _event(at_ns: int, *fields: bytes) -> bytes:
    """Return a packet with a timestamp and a TrackEvent that has these encoded fields."""
    timestamp = number(_TracePacket.timestamp, at_ns)
    return _packet(timestamp, message(_TracePacket.track_event, *fields))


def _packet(*fields: bytes, flags: bytes = _NEXT_PACKET) -> bytes:
    """Return a TracePacket with these encoded fields. By default its `flags` say that it relies on
    the string table of an earlier packet.
    """
    return message(1, *fields, _SEQUENCE_ID, flags)  # field 1 of a Trace is its list of packets
