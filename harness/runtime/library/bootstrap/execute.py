"""Runs the C program once. Its input, its log and its rows are files in memory without a name, so
that nothing can be left behind.
"""

import os
import re
import select
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from typing import BinaryIO

import msgspec
import numpy as np
import numpy.typing as npt

from emucoll.harness.runtime.library.bootstrap import protocol
from emucoll.harness.runtime.library.bootstrap.link import Program
from emucoll.harness.runtime.library.bootstrap.protocol import (
    Advance,
    Allocation,
    BootstrapJob,
    Ended,
)
from emucoll.harness.runtime.library.environment import process_environment
from emucoll.harness.runtime.library.events import ROOT, rank_name
from emucoll.harness.runtime.library.processes import read_log
from emucoll.harness.runtime.processes.helper import defer_signals
from emucoll.harness.spec.faults import RankCrash, RankNeverStart
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.start_times import start_delay_s
from emucoll.harness.spec.topology import Topology
from emucoll.hosts import HostMap
from emucoll.memory_file import create_memory_file
from emucoll.sim.cost import Costs

SPIN_S = 10
"""The CPU seconds after which a rank or root that makes no call counts as spinning."""
NO_LIMIT = 2**31 - 1
STORE = "store"
_JOB_SETTINGS = ("nranks", "roots", "record_bytes", "stops_at_ring", "surveys", "samples")
_LOG_LINE = re.compile(r"^(-?[0-9]+) (.*)$|^(.+)$", re.M)


@dataclass
class Execution:
    """What one run of the program has reported."""

    job: BootstrapJob
    ended: Ended = field(default_factory=lambda: Ended(outcome="lost"))
    rows: npt.NDArray[np.void] = field(default_factory=lambda: np.empty(0, protocol.ROW))
    logs: dict[str, str] = field(default_factory=dict)
    """By the name of the process. What belongs to none is under the empty name."""
    allocations: list[Allocation] = field(default_factory=list)
    advance: Advance = field(default_factory=Advance)
    seconds: float = 0.0

    @property
    def has_finished(self) -> bool:
        """True if every rank has finished without an error."""
        return self.ended.outcome == "finished"

    @property
    def ranks(self) -> npt.NDArray[np.void]:
        """The rows of the ranks."""
        return self.rows[: self.job.nranks]

    @property
    def roots(self) -> npt.NDArray[np.void]:
        """The rows of the roots."""
        return self.rows[self.job.nranks : -1]

    @property
    def store(self) -> np.void:
        """The row of the store."""
        row: np.void = self.rows[-1]
        return row

    @property
    def servers(self) -> tuple[str, ...]:
        """The kinds of servers that the ranks have used. NCCLX starts a root even if it forms its
        ring through the store.
        """
        if not self.store["peak_descriptors"]:
            return (ROOT,)
        has_root_received = self.roots["chain"].any()
        return (ROOT, STORE) if has_root_received else (STORE,)

    def name_of(self, process: int) -> str:
        """Return the name of a process, such as `rank 7` or `root`."""
        root = process - self.job.nranks
        if root < 0:
            return rank_name(process) if process >= 0 else ""
        if root == self.job.roots:
            return STORE
        return ROOT if self.job.roots == 1 else f"{ROOT} {root}"


@dataclass(frozen=True)
class Runner:
    """Runs jobs with one library, on the cluster of one spec."""

    spec: Spec
    program: Program
    costs: Costs
    nofile: int
    """The cluster's limit of open files."""
    max_rss_bytes: int
    topology: Topology
    variables: dict[str, str]

    def execute(
        self,
        job: BootstrapJob,
        deadline_s: float | None = None,
        on_advance: Callable[[Advance], None] = lambda _: None,
    ) -> Execution:
        """Run a job to its end, or for `deadline_s` seconds (by default those of the spec)."""
        execution, began = Execution(job), time.monotonic()
        with ExitStack() as stack:
            ranks, topology, log, rows = (stack.enter_context(_memory_file()) for _ in range(4))
            ranks.write(self._describe_ranks(job))
            ranks.seek(0)
            topology.write(self.topology.xml.encode())
            topology.flush()
            events, childs_end = os.pipe()
            stack.callback(os.close, events)
            with ExitStack() as running:
                # A signal during the start would leave the process behind.
                with defer_signals(), open(childs_end, "wb"):
                    pipes = f"events_fd={childs_end}", f"rows_fd={rows.fileno()}"
                    process = subprocess.Popen(
                        [*self._arguments(job), *pipes],
                        stdin=ranks,
                        stdout=log,
                        stderr=log,
                        pass_fds=[childs_end, rows.fileno(), topology.fileno()],
                        env=self._environment(job, topology.fileno()),
                        start_new_session=True,  # Ctrl-C is for emucoll, which ends the program
                    )
                    running.callback(process.wait)
                    running.callback(process.kill)
                end = began + (deadline_s or self.spec.deadline_s)
                _follow(execution, _read_lines(events, end), on_advance)
            if execution.ended.outcome == "lost":
                execution.ended = Ended(outcome="lost", code=process.returncode)
            execution.seconds = time.monotonic() - began
            rows.seek(0)
            with suppress(ValueError):  # it was killed while it wrote them
                execution.rows = np.frombuffer(rows.read(), protocol.ROW)
            execution.logs = _split_log(read_log(log.fileno(), keeps_warnings=True), execution)
        return execution

    def _arguments(self, job: BootstrapJob) -> list[str]:
        # The cluster's limits must not fail a job that the user has not asked for.
        costs = replace(self.costs, somaxconn=NO_LIMIT) if job.is_preliminary else self.costs
        numbers = {
            **{name: int(getattr(job, name)) for name in _JOB_SETTINGS},
            "nofile": NO_LIMIT if job.is_preliminary else self.nofile,
            "max_rss_bytes": self.max_rss_bytes,
            "spin_s": SPIN_S,
        }
        return [
            str(self.program.path),
            *(f"{name}={number}" for name, number in numbers.items()),
            *protocol.cost_arguments(costs),
            *(f"table={table}" for table in job.tables),
        ]

    def _environment(self, job: BootstrapJob, topology_fd: int) -> dict[str, str]:
        folder, cuda_version = str(self.program.path.parent), self.program.cuda_version
        variables = {**self.variables, **protocol.STORE_VARIABLES, "WORLD_SIZE": str(job.nranks)}
        return process_environment(variables, folder, cuda_version, "lo", topology_fd)

    def _describe_ranks(self, job: BootstrapJob) -> bytes:
        """Return each rank's host, and the times of its start and its crash. Negative is never."""
        spec = self.spec
        sizes = HostMap(job.nranks, spec.ranks_per_host).sizes
        starts, crashes = np.zeros(job.nranks, np.int64), np.full(job.nranks, -1, np.int64)
        if not job.is_preliminary:
            if spec.start_skew is not None:
                delays_s = [start_delay_s(spec.start_skew, r, spec.seed) for r in range(job.nranks)]
                starts[:] = np.multiply(delays_s, protocol.NANOS_PER_S)
            starts[[fault.rank for fault in spec.faults(RankNeverStart)]] = -1
            for crash in spec.faults(RankCrash):
                crashes[crash.rank] = min(crash.at_s * protocol.NANOS_PER_S, 2**62)
        hosts = np.repeat(np.arange(len(sizes), dtype=np.int64), sizes)
        return np.column_stack([hosts, starts, crashes]).tobytes()


def _memory_file() -> BinaryIO:
    return open(create_memory_file("bootstrap"), "r+b")


def _read_lines(pipe: int, end: float) -> Iterator[bytes]:
    """Yield the pipe's lines. Raises TimeoutError at the time `end`."""
    poller, partial_line = select.poll(), b""
    poller.register(pipe, select.POLLIN)
    while (left_s := end - time.monotonic()) > 0:
        if poller.poll(min(left_s, 60.0) * 1000):
            if not (data := os.read(pipe, 1 << 16)):
                return
            *lines, partial_line = (partial_line + data).split(b"\n")
            yield from filter(None, lines)
    raise TimeoutError


def _follow(
    execution: Execution, lines: Iterator[bytes], on_advance: Callable[[Advance], None]
) -> None:
    try:
        for line in lines:
            try:
                event = protocol.decode_event(line)
            except msgspec.DecodeError:  # a crash has interrupted the line
                continue
            match event:
                case Allocation():
                    execution.allocations.append(event)
                case Advance():
                    execution.advance = event
                    on_advance(event)
                case Ended():
                    execution.ended = event
                    return
    except TimeoutError:
        execution.ended = Ended(outcome="deadline")


def _split_log(log: str, execution: Execution) -> dict[str, str]:
    lines: dict[str, list[str]] = {}
    for process, text, other_text in _LOG_LINE.findall(log):
        lines.setdefault(execution.name_of(int(process or -1)), []).append(text or other_text)
    return {name: "".join(f"{line}\n" for line in own) for name, own in lines.items()}
