"""Reads the status that NCCL's RAS reports, as text or JSON. Source: NCCL's ras/client_support.cc.

RAS counts launches, not completions, and knows no rank before its bootstrap has ended. So its OK is
no sign of health, and only a dead process is a certain finding.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.diagnosis.diagnose.findings import Finding, Kind
from emucoll.harness.diagnosis.init_analysis.naming import format_ranks
from emucoll.harness.spec.text_files import to_utf8

_READY_OR_IN_PROGRESS = {0, 7}
"""The values of ncclSuccess and ncclInProgress."""
_LOST_COMMA = re.compile(rb'(?P<value>[\d"e}])(?P<next_key>\s*\n\s*")')
"""NCCL 2.28.9 leaves out a comma between the keys of a missing rank."""
_TOTALS = re.compile(r"(?:\d+ +){2}(?:\d+ +\d+ +)?(?P<gpus>\d{1,7})")
_GROUP_ROW = re.compile(
    r"(?P<row>\d+) +\d+ +\d+ +[\d-]+ +(?P<size>\d{1,7}) +\d+ +[A-Z,]+ +(?P<errors>[A-Z,]+)"
)
_HEADING = re.compile(r"#(?P<row>\d+)-\d+ \((?P<hash>[0-9a-f]+)\) (?P<problem>[A-Z]+)")
_PROCESS = re.compile(r"Process (?P<pid>\d{1,9}) on node (?P<node>\S+) managing")
_RANK = re.compile(r"(?:Rank|The missing rank:) (?P<rank>\d{1,7})\b")
_GPU = re.compile(
    r"GPU (?P<device>\d{1,4})(?: \(NVML \d+\))? managed by process (?P<pid>\d{1,9}) "
    r"on node (?P<node>\S+)"
)
_LAUNCHED = re.compile(r"launched (?:up to operation (?P<count>\d{1,18})|any operations)")


class Gpu(NamedTuple):
    """Identifies a rank across communicators."""

    node: str
    pid: int
    device: int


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
        """The rank's GPU, or None if RAS did not report its process."""
        return Gpu(self.host, self.pid, self.cuda_dev) if self.pid >= 0 else None


class _Communicator(msgspec.Struct):
    hash: str
    size: int
    ranks: list[_Rank] = []
    missing_ranks: list[_Rank] = []


class _StatusFile(msgspec.Struct):
    communicators: list[_Communicator]


class _Suspect(NamedTuple):
    """A rank that RAS reports as dead, failed or behind in one communicator."""

    kind: Kind
    communicator: str
    size: int
    rank: int
    gpu: Gpu | None


class RasStatus:
    """Everything that RAS has reported about a job."""

    def __init__(self) -> None:
        self.is_read = False
        self.nranks = 0
        self.rank_by_gpu: dict[Gpu, int] = {}
        self.unexplained_errors: str | None = None
        """An error in the text's table, if the text ends before its details."""
        self._suspects: list[_Suspect] = []
        self._rankless_findings: list[Finding] = []
        """Findings about ranks that are behind, but too many for RAS to list."""
        self._dead_processes: set[tuple[str, int]] = set()
        self._gpus_ahead: set[Gpu | None] = set()
        """The GPUs that have launched more collectives than others in some communicator."""
        self._size_by_row: dict[str, int] = {}
        """The size of the communicators of each row in the text's table."""
        self._section, self._comm_hash, self._comm_size = "", "", 0
        """Where the parser is in the text: under which heading, and in which communicator."""
        self._by_launch_count: dict[int, list[_Suspect]] = {}
        """The ranks of the text's present block, by their number of operations."""

    def add_json(self, data: bytes) -> int:
        """Read a status, and return the number of its communicators. Raises UsageError."""
        try:
            # NCCL 2.28.9 leaves out a comma between the keys of a missing rank, so add it.
            file = msgspec.json.decode(
                _LOST_COMMA.sub(rb"\g<value>,\g<next_key>", to_utf8(data)), type=_StatusFile
            )
        except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
            raise UsageError(f"a torn or unknown status of RAS: {error}") from None
        self.is_read = True
        # The job has at least as many ranks as there are GPUs, or as any communicator has.
        gpus = {rank.gpu for comm in file.communicators for rank in comm.ranks} - {None}
        self.nranks = max(self.nranks, len(gpus), *(comm.size for comm in file.communicators))
        for comm in file.communicators:
            self._add_communicator(comm)
        return len(file.communicators)

    def _add_communicator(self, comm: _Communicator) -> None:
        """Note the ranks of a communicator in the JSON status that are missing, failed or
        behind.
        """
        if comm.size == self.nranks:  # it spans the job, so its ranks are the global ones
            ranks = (*comm.ranks, *comm.missing_ranks)
            self.rank_by_gpu |= {rank.gpu: rank.rank for rank in ranks if rank.gpu}
        suspects = []
        for rank in comm.missing_ranks:
            suspects.append((Kind.DIED if rank.status.unresponsive else Kind.BEHIND, rank))
            if rank.status.considered_dead:
                self._dead_processes.add((rank.host, rank.pid))
        launch_counts = [sum(rank.collective_counts.values()) for rank in comm.ranks]
        fewest, most = min(launch_counts, default=0), max(launch_counts, default=0)
        for rank, count in zip(comm.ranks, launch_counts, strict=True):
            result_codes = rank.status.init_state, rank.status.async_error
            if any(code not in _READY_OR_IN_PROGRESS for code in result_codes):
                suspects.append((Kind.FAILED, rank))
            elif count > fewest:  # ahead of some rank, so it may only be waiting for that one
                self._gpus_ahead.add(rank.gpu)
            elif count < most:  # it has the fewest, and not all ranks have as few
                suspects.append((Kind.BEHIND, rank))
        for kind, rank in suspects:
            self._suspects.append(_Suspect(kind, comm.hash, comm.size, rank.rank, rank.gpu))

    def feed(self, line: str) -> None:
        """Read the next line of the output of `ncclras -v`, from `Job summary` on. It has a summary
        of the job, a table with a row for each group of communicators, and then the details of each
        communicator that has a problem.
        """
        line = line.strip()
        if line in ("Job summary", "DEAD", "INCOMPLETE"):
            self._section = line
        elif line.startswith("Communicators..."):
            self._section, self.is_read = "", True
        elif self._section == "Job summary" and (totals := _TOTALS.fullmatch(line)):
            self.nranks = max(self.nranks, int(totals["gpus"]))
        elif row := _GROUP_ROW.fullmatch(line):
            self._size_by_row[row["row"]] = int(row["size"])
            if row["errors"] != "OK":
                # This counts as unexplained until the details follow; the text may be cut.
                self.unexplained_errors = row["errors"]
        elif heading := _HEADING.fullmatch(line):  # the details of one communicator follow
            self._end_launch_count_block()
            self.unexplained_errors = None
            self._comm_hash, self._section = hex(int(heading["hash"], 16)), heading["problem"]
            self._comm_size = self._size_by_row.get(heading["row"], 0)
        elif self._section == "DEAD" and (process := _PROCESS.match(line)):
            self._dead_processes.add((process["node"], int(process["pid"])))
        elif line.startswith("Communicator ranks have"):
            # A new list of ranks by their launch counts begins, so the previous one ends.
            self._end_launch_count_block()
        else:
            self._read_rank_line(line)

    def _read_rank_line(self, line: str) -> None:
        """Read a line in the details of a communicator, such as `Rank 5 has launched up to
        operation 7 -- GPU 5 managed by process 12 on node 10.0.0.1`.
        """
        if launched := _LAUNCHED.search(line):
            self._by_launch_count.setdefault(int(launched["count"] or 0), [])
        if (rank := _RANK.match(line)) is None:
            return
        match = _GPU.search(line)
        # A complete line about a rank names its GPU, or ends with a bracket.
        if match is None and line.startswith("Rank") and not line.endswith("]"):
            return  # the line is torn, perhaps within the rank's number
        gpu = Gpu(match["node"], int(match["pid"]), int(match["device"])) if match else None
        kind = {"INCOMPLETE": Kind.DIED, "ERROR": Kind.FAILED}.get(self._section, Kind.BEHIND)
        suspect = _Suspect(kind, self._comm_hash, self._comm_size, int(rank["rank"]), gpu)
        if gpu and self._comm_size == self.nranks:  # then its ranks are the global ones
            self.rank_by_gpu[gpu] = suspect.rank
        # A rank with an error or another status is a suspect at once. One that is listed with a
        # launch count is judged only when all counts are known.
        if kind is not Kind.BEHIND or " has status " in line:
            self._suspects.append(suspect)
        elif self._by_launch_count:  # the rank is listed under the last count that was read
            next(reversed(self._by_launch_count.values())).append(suspect)

    def _end_launch_count_block(self) -> None:
        """End a block of the text that lists ranks by their number of launched operations. The
        ranks with the lowest number become suspects.
        """
        by_count, self._by_launch_count = self._by_launch_count, {}
        if len(by_count) < 2:
            return  # all ranks have launched equally many
        behind = by_count.pop(min(by_count))
        ahead = [suspect for suspects in by_count.values() for suspect in suspects]
        self._suspects += behind
        self._gpus_ahead.update(suspect.gpu for suspect in ahead)
        if not behind:  # RAS lists only minorities, so most ranks are behind
            ranks = [suspect.rank for suspect in ahead]
            subject = f"all but {format_ranks(ranks)}" if ranks else "many ranks"
            phase = f"communicator {self._comm_hash}"
            evidence = f"RAS: in {phase}, {subject} {Kind.BEHIND.text}"
            self._rankless_findings.append(Finding(Kind.BEHIND, frozenset(), phase, evidence))

    def findings(self) -> Iterator[Finding]:
        """Yield a finding for each suspect, those of the largest communicator first."""
        # The last block of the text has no heading after it that would end it.
        self._end_launch_count_block()
        suspects = sorted(self._suspects, key=lambda suspect: -suspect.size)
        for kind, communicator, size, rank, gpu in suspects:
            if kind is Kind.BEHIND and gpu and gpu in self._gpus_ahead:
                continue  # it is only waiting for others in another communicator
            ranks = [rank]
            if size != self.nranks:  # translate the group's rank to the global one
                ranks = [self.rank_by_gpu[gpu]] if gpu in self.rank_by_gpu else []
            phase = f"communicator {communicator}"
            process = f" (process {gpu.pid} on {gpu.node})" if gpu else ""
            evidence = f"RAS: rank {rank} of {phase}{process} {kind.text}"
            is_dead = gpu is not None and (gpu.node, gpu.pid) in self._dead_processes
            certain = kind is Kind.DIED and is_dead
            yield Finding(kind, frozenset(ranks), phase, evidence, certain=certain)
        yield from self._rankless_findings
