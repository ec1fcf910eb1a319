"""Reads the status that NCCL's RAS gives, as text or JSON. Source: NCCL's ras/client_support.cc.

RAS counts launches, not completions, and knows no rank before its bootstrap has ended. So its OK is
no sign of health, and of all it says only a dead process is certain.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple, TypeAlias

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.diagnosis.diagnose.findings import Finding, Kind
from emucoll.harness.diagnosis.init_analysis.naming import format_ranks
from emucoll.harness.spec.text_files import to_utf8

Gpu: TypeAlias = tuple[str, int, int]
"""A node, a process id and a device."""
_READY_OR_IN_PROGRESS = 0, 7
_LOST_COMMA = re.compile(rb'([\d"e}])(\s*\n\s*")')
"""NCCL 2.28.9 leaves one out between the keys of a missing rank."""
_TOTALS = re.compile(r"(?:\d+ +){2}(?:\d+ +\d+ +)?(\d{1,7})")
_GROUP_ROW = re.compile(r"(\d+) +\d+ +\d+ +[\d-]+ +(\d{1,7}) +\d+ +[A-Z,]+ +([A-Z,]+)")
_HEAD = re.compile(r"#(\d+)-\d+ \(([0-9a-f]+)\) ([A-Z]+)")
_PROCESS = re.compile(r"Process (\d{1,9}) on node (\S+) managing")
_RANK = re.compile(r"(?:Rank|The missing rank:) (\d{1,7})\b")
_WHERE = re.compile(r"GPU (\d{1,4})(?: \(NVML \d+\))? managed by process (\d{1,9}) on node (\S+)")
_LAUNCHED = re.compile(r"launched (?:up to operation (\d{1,18})|any operations)")


class _Status(msgspec.Struct, frozen=True):
    init_state: int = 0
    async_error: int = 0
    unresponsive: bool = True
    considered_dead: bool = False


class _Rank(msgspec.Struct):
    rank: int
    host: str = ""
    pid: int = -1
    cuda_dev: int = -1
    status: _Status = _Status()
    collective_counts: dict[str, int] = {}

    @property
    def gpu(self) -> Gpu | None:
        return (self.host, self.pid, self.cuda_dev) if self.pid >= 0 else None


class _Communicator(msgspec.Struct):
    hash: str
    size: int
    ranks: list[_Rank] = []
    missing_ranks: list[_Rank] = []


class _File(msgspec.Struct):
    communicators: list[_Communicator]


class _Remark(NamedTuple):
    """What RAS says of one rank of a communicator."""

    kind: Kind
    communicator: str
    size: int
    rank: int
    gpu: Gpu | None


class RasStatus:
    """All that RAS has said about a job."""

    def __init__(self) -> None:
        """Begin without a status."""
        self.is_read = False
        self.nranks = 0
        self.rank_of: dict[Gpu, int] = {}
        self.unexplained: str | None = None
        """An error in the text's table, if the text ends before it says more."""
        self._remarks: list[_Remark] = []
        self._unlisted: list[Finding] = []
        self._dead: set[tuple[str, int]] = set()
        self._waiting: set[Gpu | None] = set()
        """Those that are ahead of others somewhere."""
        self._sizes: dict[str, int] = {}
        """The size of the communicators of each row in the text's table."""
        self._section, self._communicator, self._size = "", "", 0
        self._launched: dict[int, list[_Remark]] = {}
        """The ranks of the text's present block, by their number of operations."""

    def add_json(self, data: bytes) -> int:
        """Read a status, and return the number of its communicators. Raises UsageError."""
        try:
            file = msgspec.json.decode(_LOST_COMMA.sub(rb"\1,\2", to_utf8(data)), type=_File)
        except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
            raise UsageError(f"a torn or unknown status of RAS: {error}") from None
        self.is_read = True
        gpus = {rank.gpu for each in file.communicators for rank in each.ranks} - {None}
        self.nranks = max(self.nranks, len(gpus), *(each.size for each in file.communicators))
        for each in file.communicators:
            self._add_communicator(each)
        return len(file.communicators)

    def _add_communicator(self, communicator: _Communicator) -> None:
        def remark(kind: Kind, rank: _Rank) -> None:
            self._remarks.append(
                _Remark(kind, communicator.hash, communicator.size, rank.rank, rank.gpu)
            )

        if communicator.size == self.nranks:
            ranks = (*communicator.ranks, *communicator.missing_ranks)
            self.rank_of |= {each.gpu: each.rank for each in ranks if each.gpu}
        for rank in communicator.missing_ranks:
            remark(Kind.DIED if rank.status.unresponsive else Kind.BEHIND, rank)
            if rank.status.considered_dead:
                self._dead.add((rank.host, rank.pid))
        counts = [sum(rank.collective_counts.values()) for rank in communicator.ranks]
        least, most = min(counts, default=0), max(counts, default=0)
        for rank, count in zip(communicator.ranks, counts, strict=True):
            if {rank.status.init_state, rank.status.async_error} - {*_READY_OR_IN_PROGRESS}:
                remark(Kind.FAILED, rank)
            elif count > least:
                self._waiting.add(rank.gpu)
            elif count < most:
                remark(Kind.BEHIND, rank)

    def feed(self, line: str) -> None:
        """Read the next line of a text, from `Job summary` on."""
        line = line.strip()
        if line in ("Job summary", "DEAD", "INCOMPLETE"):
            self._section = line
        elif line.startswith("Communicators..."):
            self._section, self.is_read = "", True
        elif self._section == "Job summary" and (match := _TOTALS.fullmatch(line)):
            self.nranks = max(self.nranks, int(match[1]))
        elif match := _GROUP_ROW.fullmatch(line):
            self._sizes[match[1]] = int(match[2])
            self.unexplained = self.unexplained if match[3] == "OK" else match[3]
        elif match := _HEAD.fullmatch(line):
            self._end_block()
            self.unexplained = None
            self._communicator, self._section = hex(int(match[2], 16)), match[3]
            self._size = self._sizes.get(match[1], 0)
        elif self._section == "DEAD" and (match := _PROCESS.match(line)):
            self._dead.add((match[2], int(match[1])))
        elif line.startswith("Communicator ranks have"):
            self._end_block()
        else:
            self._read_rank(line)

    def _read_rank(self, line: str) -> None:
        if match := _LAUNCHED.search(line):
            self._launched.setdefault(int(match[1] or 0), [])
        if (rank := _RANK.match(line)) is None:
            return
        where = _WHERE.search(line)
        if where is None and line.startswith("Rank") and not line.endswith("]"):
            return  # it is torn, perhaps within the number
        gpu = (where[3], int(where[2]), int(where[1])) if where else None
        kind = {"INCOMPLETE": Kind.DIED, "ERROR": Kind.FAILED}.get(self._section, Kind.BEHIND)
        remark = _Remark(kind, self._communicator, self._size, int(rank[1]), gpu)
        if gpu and self._size == self.nranks:
            self.rank_of[gpu] = remark.rank
        if kind is not Kind.BEHIND or " has status " in line:
            self._remarks.append(remark)
        elif self._launched:
            next(reversed(self._launched.values())).append(remark)

    def _end_block(self) -> None:
        if len(self._launched) > 1:
            behind = self._launched.pop(min(self._launched))
            self._remarks += behind
            if not behind:  # RAS lists only minorities
                listed = [each.rank for side in self._launched.values() for each in side]
                who = f"all but {format_ranks(listed)}" if listed else "many ranks"
                where = f"communicator {self._communicator}"
                evidence = f"RAS: in {where}, {who} {Kind.BEHIND.text}"
                self._unlisted.append(Finding(Kind.BEHIND, frozenset(), where, evidence))
            self._waiting.update(each.gpu for ahead in self._launched.values() for each in ahead)
        self._launched = {}

    def findings(self) -> Iterator[Finding]:
        """Yield what RAS holds against ranks, those of the largest communicator first."""
        self._end_block()
        for kind, communicator, size, rank, gpu in sorted(
            self._remarks, key=lambda each: -each.size
        ):
            if kind is Kind.BEHIND and gpu and gpu in self._waiting:
                continue
            in_job = rank if size == self.nranks else self.rank_of.get(gpu) if gpu else None
            where = f" (process {gpu[1]} on {gpu[0]})" if gpu else ""
            yield Finding(
                kind,
                frozenset(() if in_job is None else (in_job,)),
                f"communicator {communicator}",
                f"RAS: rank {rank} of communicator {communicator}{where} {kind.text}",
                kind is Kind.DIED and gpu is not None and gpu[:2] in self._dead,
            )
        yield from self._unlisted
