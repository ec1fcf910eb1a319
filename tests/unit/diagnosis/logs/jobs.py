"""Invented jobs whose initialization went well, and what launchers, terminals and other programs do
to their logs. What the log of such a job must say is known, however it was mangled.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from textwrap import TextWrapper

from emucoll.harness.diagnosis.init_analysis.match_ranks import Communicator
from tests.unit.diagnosis.logs.logs import bootstrap, complete, init, log_of, start

TEXTS = (
    *("step 12 loss 3.4", "Loading weights: 42%", ".", "epoch 3 (", "ok) ", "it/s]", "10:00:11"),
    *("tokens=1024, lr=0.0001, ", "INFO 11-12 11:12:00 [server.py:313] listening"),
)
"""What other programs write without ending the line."""


@dataclass(frozen=True, slots=True)
class Rank:
    """One rank's initialization of a communicator, as its log prints it."""

    host: str
    pid: int
    waits: tuple[float, ...]
    times: tuple[float, ...]


@dataclass(slots=True)
class Job:
    """Processes on some hosts that make one communicator of all, and one of each host's."""

    chance: random.Random
    threads: list[list[str]] = field(default_factory=list)
    truth: dict[tuple[str, int], Rank] = field(default_factory=dict)
    """By commId and rank."""

    def __post_init__(self) -> None:
        chance = self.chance
        hosts = chance.choice((1, 2, 3))
        each = chance.choice((1, 2, 4))
        name = chance.choice(("n{}", "gpu-ab{}", "pool7-{}-worker", "{}node"))
        equal_ids = hosts > 1 and chance.random() < 0.3  # pods
        for number in range(hosts):
            for device in range(each):
                rank = number * each + device
                host = name.format(number + 10)
                pid = 30 + device if equal_ids else chance.randrange(10**4, 10**6)
                lines = [f"{host}:{pid}:{pid} [{device}] NCCL INFO NCCL version 2.27.3+cuda12.9"]
                lines += [f"{host}:{pid}:{pid} [{device}] NCCL INFO cudaDriverVersion 12090"]
                lines += self._init(f"{host}:{pid}:{pid + 20} [{device}]", rank, hosts * each, "a")
                if each > 1:
                    thread = f"{host}:{pid}:{pid + 20} [{device}]"
                    lines += self._init(thread, device, each, f"b{number}")
                self.threads.append(lines)

    def _init(self, prefix: str, rank: int, nranks: int, comm_id: str) -> list[str]:
        chance = self.chance
        comm = f"0x{chance.randrange(2**40, 2**44):x}"
        parts = [chance.uniform(0, 0.001) for _ in range(4)] + [0.0]
        waits = [round(seconds, 6) for seconds in (sum(parts) + chance.uniform(0, 0.001), *parts)]
        shares = [round(chance.uniform(0, 0.6), 2) for _ in range(8)]
        times = [round(sum(shares), 2), *shares]
        host, pid, _ = prefix.split(":")
        name = f"0xc{comm_id}"
        self.truth[name, rank] = Rank(host, int(pid), tuple(waits), tuple(times))
        devices = f"cudaDev {rank % 8} nvmlDev {rank % 8} busId {rank + 16:x}000"
        text = start(prefix, rank, nranks, name, comm, devices)
        text += bootstrap(prefix, f"{waits[0]:.6f}", " ".join(f"{t:.6f}" for t in waits[1:]))
        text += f"{prefix} NCCL INFO Channel 00/0 : {rank}[0] -> {rank}[1] via P2P/CUMEM\n"
        text += complete(prefix, rank, nranks, name, comm, devices)
        text += init(
            prefix, rank, nranks, f"{times[0]:.2f}", " ".join(f"{t:.2f}" for t in times[1:])
        )
        return text.splitlines()

    def lines(self) -> list[str]:
        """Of all processes, each one's in order."""
        threads = [list(thread) for thread in self.threads]
        lines = []
        while threads := [thread for thread in threads if thread]:
            lines.append(self.chance.choice(threads).pop(0))
        return lines


def mangled(chance: random.Random, lines: Sequence[str]) -> str:
    """The lines as people find them: torn, behind other text, twice, or wrapped; most are whole."""
    habit = chance.choice(("torn", "glued", "repeated", "all", "wrapped", "folded at blanks"))
    if habit == "wrapped":
        width = chance.randrange(60, 160)
        pieces = (line[at : at + width] for line in lines for at in range(0, len(line), width))
        return "\n".join(pieces)
    if habit == "folded at blanks":
        width = chance.randrange(60, 160)
        words = TextWrapper(width, break_long_words=False, break_on_hyphens=False)
        return "\n".join(words.fill(line) for line in lines)
    text, tails = "", dict[str, str]()
    for line in lines:
        process = line[: line.index(":", line.index(":") + 1)]
        # Others write into the midst of a process's line, but it ends the line before the next one.
        while process in tails or (tails and chance.random() < 0.4):
            text += tails.pop(chance.choice(list(tails))) + "\n"
        if habit in ("glued", "all") and chance.random() < 0.1:
            text += chance.choice(TEXTS)
        if habit in ("torn", "all") and chance.random() < 0.1:
            cut = chance.randrange(1, len(line))
            text += line[:cut] + chance.choice(("", "\n"))
            tails[process] = line[cut:]
            continue
        text += line + "\n"
        if habit in ("repeated", "all") and chance.random() < 0.1:
            text += line + "\n"
    return text + "\n".join(tails.values())


def false_claims(job: Job, text: str) -> list[str]:
    """What the text's log says and is not so."""
    said = []
    for communicator in log_of(text).finish():
        if communicator.comm_id is None:
            said.append(f"a communicator of {communicator.nranks} without a name")
            continue
        said += _false_claims(job, communicator)
    return said


def _false_claims(job: Job, communicator: Communicator) -> list[str]:
    said = []
    ranks = {rank for name, rank in job.truth if name == communicator.comm_id}
    if communicator.nranks != len(ranks) or communicator.generation:
        said.append(f"{communicator.comm_id} of {communicator.nranks}, {communicator.generation}")
    for rank, member in communicator.members.items():
        truth = job.truth.get((str(communicator.comm_id), rank))
        if truth is None or (truth.host, truth.pid) != (member.host, member.pid):
            said.append(f"rank {rank} of {communicator.comm_id} is {member.host}:{member.pid}")
            continue
        for line, right in ((member.init, truth.times), (member.bootstrap, truth.waits)):
            if line is not None and line.total not in (None, right[0]):
                said.append(f"rank {rank} of {communicator.comm_id} took {line.total}")
            if line is not None and line.intact and tuple(line.parts.values()) != right[1:]:
                said.append(f"rank {rank} of {communicator.comm_id} has {line.parts}")
        if not member.done:
            said.append(f"rank {rank} of {communicator.comm_id} did not complete")
    return said
