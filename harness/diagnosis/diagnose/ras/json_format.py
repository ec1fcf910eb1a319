"""Parses RAS's JSON, which NCCL has since 2.28.7: answers, and the events of monitor mode."""

import re
from collections import defaultdict
from collections.abc import Iterator

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.diagnosis.diagnose.clock import find_time
from emucoll.harness.diagnosis.diagnose.ras.answer import (
    ERROR_BY_CODE,
    Answer,
    Communicator,
    Gpu,
    Process,
    ProcessList,
    RankGroup,
    Sighting,
)
from emucoll.harness.diagnosis.diagnose.schema import SourceLine
from emucoll.harness.diagnosis.nccl_logs.archives import DAMAGED

_SUCCESS, _IN_PROGRESS = 0, 7
PROTOCOL_LINE = re.compile(r"OK|SERVER PROTOCOL \d+|RAS Monitor Mode.*|=+")
"""What the socket replies to commands, and the banner of `ncclras -m`."""
_BEGINNING = re.compile(
    rf"\s*(?:(?:{PROTOCOL_LINE.pattern})\r?\n\s*)*"
    r'\{(?s:.*)"(?:communicators(?:_count)?"\s*:|event"\s*:\s*"PEER_)'
)
_LOST_COMMA = re.compile(rb'("nvml_dev": -?\d+|"unresponsive": \w+|\})(\s*\n\s*")')
_DOCUMENT_START = re.compile(rb"^\{", re.MULTILINE)
_DOCUMENT_END = re.compile(rb"\n\}")


class _Status(msgspec.Struct, frozen=True, gc=False):
    init_state: int = _SUCCESS
    async_error: int = _SUCCESS
    finalize_called: bool = False
    destroy_flag: bool = False
    abort_flag: bool = False
    unresponsive: bool = True
    considered_dead: bool = False

    @property
    def name(self) -> str:
        """The status as the text would print it."""
        if self.abort_flag:
            return "ABORT"
        if self.finalize_called or self.destroy_flag:
            return "FINALIZE"
        return "RUNNING" if self.init_state == _SUCCESS else "INIT"


class _Rank(msgspec.Struct, gc=False):
    rank: int
    host: str = ""
    pid: int = -1
    cuda_dev: int = -1
    status: _Status = _Status()
    collective_counts: dict[str, int] = {}

    @property
    def gpu(self) -> Gpu | None:
        return Gpu(self.host, self.pid, self.cuda_dev) if self.pid >= 0 else None


class _Communicator(msgspec.Struct):
    hash: str
    size: int
    secondary_hash: str = ""
    ranks: list[_Rank] = []
    missing_ranks: list[_Rank] = []


class _Peer(msgspec.Struct, frozen=True):
    host: str = ""
    pid: int | None = None
    addr: str = ""
    """An event has `HOST<PORT>` in place of host and pid if RAS does not know the process."""


class _Document(msgspec.Struct):
    """An answer, which has communicators, or an event."""

    timestamp: str = ""
    communicators: list[_Communicator] | None = None
    event: str | None = None
    peer: _Peer = _Peer()


def is_ras_json(first_text: str) -> bool:
    """Tell from the beginning of a file whether it has RAS's JSON."""
    return _BEGINNING.match(first_text) is not None


def split_documents(data: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield each JSON document of a file with the text that follows it. RAS prints only the
    outermost braces at the beginning of a line.
    """
    starts = [match.start() for match in _DOCUMENT_START.finditer(data)] or [data.find(b"{")]
    for start, stop in zip(starts, [*starts[1:], len(data)], strict=True):
        brace = _DOCUMENT_END.search(data, start, stop)
        end = brace.end() if brace else data.rfind(b"}", start, stop) + 1 or stop
        yield data[start:end], data[end:stop]


def parse_document(file: str, data: bytes, declared_dead: ProcessList) -> Answer | None:
    """Return the answer in `data`, or None if it is an event. The process of a PEER_DEAD event is
    added to `declared_dead`. Raises UsageError.
    """
    document = _decode(data)
    time_s = find_time(document.timestamp)
    if document.communicators is None:
        if document.event == "PEER_DEAD":
            peer = document.peer
            process = Process(peer.host or peer.addr.partition("<")[0], peer.pid)
            line = SourceLine(file, None, f"{document.timestamp} PEER_DEAD: {process}".strip())
            declared_dead.listed.setdefault(process, Sighting(line, time_s))
        return None
    answer = Answer(file, is_json=True, time_s=time_s)
    gpus: set[Gpu | None] = set()
    for raw in document.communicators:
        comm = _convert_communicator(raw, answer)
        answer.communicators.append(comm)
        answer.statuses.update(comm.by_status)
        answer.nranks = max(answer.nranks, comm.size)
        for group in (comm.unresponsive, *comm.by_status.values()):
            gpus.update(group.listed.values())
    # No communicator need span the job.
    answer.nranks = max(answer.nranks, len(gpus - {None}))
    return answer


def _decode(data: bytes) -> _Document:
    try:
        try:
            document = msgspec.json.decode(data, type=_Document)
        except msgspec.DecodeError:
            # NCCL 2.28.9 leaves out a comma between the keys of a missing rank.
            document = msgspec.json.decode(_LOST_COMMA.sub(rb"\1,\2", data), type=_Document)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise UsageError(f"{DAMAGED} RAS report, or an unknown format ({error})") from None
    if document.communicators is None and document.event is None:
        raise UsageError(f"{DAMAGED} RAS report, or an unknown format (no `communicators`)")
    return document


def _convert_communicator(raw: _Communicator, answer: Answer) -> Communicator:
    """Group the ranks as the text does, and add dead processes and problems to `answer`."""
    comm = Communicator(raw.hash, raw.size, raw.secondary_hash)
    comm.functions = tuple(raw.ranks[0].collective_counts) if raw.ranks else ()
    by_error: defaultdict[str, RankGroup] = defaultdict(RankGroup)
    by_status: defaultdict[str, RankGroup] = defaultdict(RankGroup)
    by_counts: defaultdict[tuple[int, ...], RankGroup] = defaultdict(RankGroup)
    for rank in raw.ranks:
        gpu, status = rank.gpu, rank.status
        by_status[status.name].add(rank.rank, gpu)
        counts = [rank.collective_counts.get(function, 0) for function in comm.functions]
        by_counts[tuple(counts)].add(rank.rank, gpu)
        for code in (status.init_state, status.async_error):
            if code not in (_SUCCESS, _IN_PROGRESS):
                by_error[ERROR_BY_CODE.get(code, f"NCCL error {code}")].add(rank.rank, gpu)
                break
    for rank in raw.missing_ranks:
        is_dead = rank.status.considered_dead
        group = comm.unresponsive if rank.status.unresponsive or is_dead else by_status["NOCOMM"]
        group.add(rank.rank, rank.gpu)
        if is_dead and rank.gpu:
            process = Process(rank.host, rank.pid)
            line = SourceLine(answer.file, None, f"{process} is considered dead")
            answer.dead.listed.setdefault(process, Sighting(line))
    comm.by_error, comm.by_status, comm.by_counts = dict(by_error), dict(by_status), dict(by_counts)
    occurs = {
        "INCOMPLETE": comm.unresponsive.count,
        "ERROR": by_error,
        "MISMATCH": len(by_status) > 1 or len(by_counts) > 1,
    }
    answer.problems.update(problem for problem, is_present in occurs.items() if is_present)
    return comm
