"""Logs of invented jobs, written in NCCL's forms, and what is made of them."""

from emucoll.harness.diagnosis.init_analysis.absent_ranks import ProcessIndex
from emucoll.harness.diagnosis.init_analysis.match_ranks import RankMatcher
from emucoll.harness.diagnosis.init_analysis.phases import describe_communicators
from emucoll.harness.diagnosis.init_analysis.problems import find_problems
from emucoll.harness.diagnosis.init_analysis.schema import LogCommunicator, LogPhase, Problem
from emucoll.harness.diagnosis.nccl_logs.parser import LogReader


def log_of(*sources: str) -> RankMatcher:
    """Each source a file's text."""
    log = RankMatcher()
    for number, text in enumerate(sources):
        reader = LogReader()
        for line in text.split("\n"):
            reader.feed(line)
        for record in reader.records():
            log.add(number, record)
    return log


def described(*sources: str) -> list[LogCommunicator]:
    """The communicators in those texts."""
    log = log_of(*sources)
    found = log.finish()
    return describe_communicators(found, ProcessIndex(log.processes))


def problems(*sources: str, folded: bool = False) -> list[Problem]:
    """What is wrong in those texts, the worst first."""
    log = log_of(*sources)
    found = log.finish()
    process_index = ProcessIndex(log.processes)
    return find_problems(
        found,
        describe_communicators(found, process_index, folded),
        log.warnings,
        process_index,
        folded,
    )


def version(prefix: str, number: str = "2.27.3+cuda12.9") -> str:
    """What each process says first."""
    return f"{prefix} NCCL INFO NCCL version {number}\n"


def topology(prefix: str, rank: int, nranks: int, nodes: int = 1, comm: str = "") -> str:
    """The line behind the exchange of topology."""
    return (
        f"{prefix} NCCL INFO comm {comm or f'0x7a{rank:03x}'} rank {rank} nRanks {nranks} "
        f"nNodes {nodes} localRanks {nranks // nodes} localRank 0 MNNVL 0\n"
    )


def only_communicator(*sources: str) -> LogCommunicator:
    """The only communicator in those texts."""
    found = described(*sources)
    assert len(found) == 1, found
    return found[0]


def phase(communicator: LogCommunicator, name: str) -> LogPhase:
    """The phase called `name`."""
    return next(timer for timer in communicator.phases if timer.name == name)


def has_finding(communicator: LogCommunicator, *words: str) -> bool:
    """Does one finding hold all of `words`?"""
    return any(all(word in finding for word in words) for finding in communicator.findings)


def start(prefix: str, rank: int, nranks: int, comm_id: str, comm: str = "", more: str = "") -> str:
    """An Init START of 2.23 and later; `more` replaces the devices."""
    devices = more or f"cudaDev {rank % 8} nvmlDev {rank % 8} busId {rank + 16:x}000"
    return (
        f"{prefix} NCCL INFO ncclCommInitRankConfig comm {comm or f'0x7a{rank:03x}'} rank {rank} "
        f"nranks {nranks} {devices} commId {comm_id} - Init START\n"
    )


def complete(
    prefix: str, rank: int, nranks: int, comm_id: str, comm: str = "", more: str = ""
) -> str:
    """The COMPLETE of `start`."""
    return start(prefix, rank, nranks, comm_id, comm, more).replace("START", "COMPLETE")


def bootstrap(prefix: str, total: str, parts: str) -> str:
    """`parts`: create, send, recv, ring and delay, as printed."""
    names = ("create", "send", "recv", "ring", "delay")
    inside = ", ".join(f"{n} {t}" for n, t in zip(names, parts.split(), strict=True))
    return f"{prefix} NCCL INFO Bootstrap timings total {total} ({inside})\n"


def init(prefix: str, rank: int, nranks: int, total: str, parts: str) -> str:
    """`parts`: kernels, alloc, bootstrap, allgathers, topo, graphs, connections and rest; without
    alloc and function, as 2.22 prints them, where there are seven.
    """
    names = ["kernels", "alloc", "bootstrap", "allgathers", "topo", "graphs", "connections", "rest"]
    times = parts.split()
    if len(times) == 7:
        names.remove("alloc")
    inside = ", ".join(f"{n} {t}" for n, t in zip(names, times, strict=True))
    function = " - ncclCommInitRankConfig" if len(times) == 8 else ""
    return (
        f"{prefix} NCCL INFO Init timings{function}: rank {rank} nranks {nranks} total {total} "
        f"({inside})\n"
    )
