"""How many real ranks fit on a machine."""

from bisect import bisect_right
from typing import NamedTuple

from emucoll.errors import PreflightRefused
from emucoll.harness.formatting import format_size
from emucoll.harness.results.schema import Limit
from emucoll.harness.runtime.library.layout import lay_out
from emucoll.harness.spec.run import Spec
from emucoll.machine import Machine, free_memory, least_room

# Measured with NCCL 2.22.3 and 2.29.7 at 16 channels, and rounded up.
_PROCESS_BYTES = 16 << 20
_COMMUNICATOR_BYTES = 8 << 20
_BYTES_PER_LOCAL_RANK = 4 << 20
"""A rank holds the topology of every rank of its host for a moment."""
_BYTES_PER_PEER = 20 << 10
_THREADS_PER_COMMUNICATOR = 3
_DESCRIPTORS_PER_PROCESS, _OWN_DESCRIPTORS = 2, 64


class _Need(NamedTuple):
    memory: int
    threads: int
    descriptors: int


def _need(spec: Spec, nranks: int, ranks_here: int) -> _Need:
    """Return what a job of `nranks` needs on a machine that runs `ranks_here` of them."""
    gpus = spec.host_map.most
    communicators = 1 + sum(kind.backend == "nccl" for kind in spec.groups)
    processes, measured = ranks_here, ranks_here
    if spec.real == "one":
        layout = lay_out(spec)
        processes, measured = min(nranks, len(layout.started)), len(layout.in_whole_job)
    per_process = _PROCESS_BYTES + communicators * _COMMUNICATOR_BYTES
    per_process += gpus * _BYTES_PER_LOCAL_RANK
    return _Need(
        memory=processes * per_process + measured * nranks * _BYTES_PER_PEER,
        threads=processes * (1 + communicators * _THREADS_PER_COMMUNICATOR),
        descriptors=_OWN_DESCRIPTORS + processes * _DESCRIPTORS_PER_PROCESS,
    )


def check_limits(spec: Spec, machine: Machine, nranks: int, ranks_here: int) -> list[Limit]:
    """Compare a machine with what `ranks_here` real ranks of a job of `nranks` need."""
    need = _need(spec, nranks, ranks_here)
    memory = free_memory(machine)
    threads = least_room(
        (machine.nproc_soft, 0),
        (machine.pid_max, machine.threads_used),
        (machine.threads_max, machine.threads_used),
        (machine.cgroup_pids_limit, machine.cgroup_pids_used),
    )
    rows = (
        ("memory", memory, need.memory, f"about {format_size(need.memory)} of memory"),
        ("threads", threads, need.threads, f"{need.threads:,} threads"),
        ("descriptors", machine.nofile_hard, need.descriptors, f"{need.descriptors:,} open files"),
    )
    return [
        Limit(
            name=name,
            have=have,
            need=needed,
            because=because,
            fits=None if have is None else needed <= have,
            severity="refuse",
        )
        for name, have, needed, because in rows
    ]


def require_room(spec: Spec, machine: Machine, ranks_here: int, where: str) -> None:
    """Raise PreflightRefused unless `ranks_here` of the job's ranks fit on the machine `where`."""

    def exceeded(ranks: int) -> list[Limit]:
        nranks = ranks if spec.launch is None else spec.nranks
        limits = check_limits(spec, machine, nranks, ranks)
        return [limit for limit in limits if limit.fits is False]

    if not (limits := exceeded(ranks_here)):
        return
    gpus, limit = spec.host_map.most, limits[0]
    sizes = range(gpus, ranks_here, gpus)
    fitting = gpus * bisect_right(sizes, False, key=lambda ranks: bool(exceeded(ranks)))
    assert isinstance(limit.have, int)
    have = format_size(limit.have) if limit.name == "memory" else f"{limit.have:,}"
    shortage = f"{limit.because}, but {where} has {have}"
    if spec.real == "one" and lay_out(spec).beyond_sample:
        raise PreflightRefused(
            f"the {gpus} real ranks of the host of rank {spec.real_ranks[0]:,} among "
            f"{spec.nranks:,} need {shortage}. At most -np {fitting} fits. A smaller "
            "--ranks-per-host needs less."
        )
    if spec.real == "one":
        raise PreflightRefused(
            f"one real rank among {spec.nranks:,} needs {shortage}. At most -np {fitting} fits."
        )
    raise PreflightRefused(
        f"{ranks_here:,} real ranks need {shortage}. At most {fitting:,} fit. Use --real one, "
        "which runs one real rank and impersonates the others. --real bootstrap runs all ranks "
        "until their bootstrap is over. Or spread the ranks over more hosts with --launcher."
    )
