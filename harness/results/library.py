"""What a real NCCL (`--library`) has done."""

from typing import Literal

import msgspec


class LibraryAllGather(msgspec.Struct, frozen=True, kw_only=True):
    """An AllGather that the real NCCL ran over its bootstrap ring."""

    record_bytes: int
    """The size of the record that each rank contributes."""
    two_way: bool
    """True if blocks travelled around the ring in both directions."""


class LibraryTable(msgspec.Struct, frozen=True, kw_only=True):
    """An array of a real library in which every rank collects a record of each rank."""

    record_bytes: int
    verified_ranks: int
    """The number of ranks on which every byte was verified. That is all of them, unless the ranks
    share the array and do not receive its records directly into it.
    """
    is_received: bool
    """False if the library copies the records there from another array."""


class LibraryBootstrap(msgspec.Struct, frozen=True, kw_only=True):
    """What only `--real bootstrap` observes. In such a run, `work` has the counts of all ranks, of
    all roots together and of the store. Each call of `send` counts as a message, and NCCL makes one
    for a record's length and one for the record. `work.root.cpu_s` is measured, and passes as
    virtual time. All other times are simulated.
    """

    chain: int
    """The longest chain of messages in which each was sent after the one before had been received.
    """
    root_descriptors: int
    """The most descriptors that one root had open at a time."""
    rank_descriptors: int
    """The most descriptors that one rank had open at a time."""
    tables: list[LibraryTable]
    """The gathered arrays, in the order of their allocation. That of `--record-bytes` is last."""
    is_ring_verified: bool = False
    """Whether the ranks formed one closed ring, in the same order as in small jobs."""
    servers: tuple[str, ...] = ("root",)
    """Which of `root` and `store` the ranks have used."""
    store_busy_s: float = 0.0
    """The simulated time that the store spent accepting, reading and replying."""
    store_descriptors: int = 0
    """The most connections that the store had open at a time."""


class Library(msgspec.Struct, frozen=True, kw_only=True):
    """What a real NCCL did to initialize the communicator of all ranks. In a run with `--library`,
    `phases` contains NCCL's timers, and `total_s` includes the time to create process groups.
    `work.ranks` covers only the ranks that ran the real library. Its key `messages` counts only
    bootstrap messages. Its keys `bytes` and `connections` count all TCP traffic except that of
    NCCL's RAS subsystem.
    """

    name: str = "NCCL"
    """`NCCL`, or `NCCLX` for Meta's fork."""
    version: str
    """The release of NCCL, or the one that the fork is based on."""
    digest: str
    """The SHA-256 of the library file."""
    real_ranks: int
    """The number of ranks that ran the real library. The other keys describe these ranks."""
    channels: int | None
    """The number of channels that NCCL chose for collectives."""
    timers: dict[str, float]
    """The seconds in NCCL's `Init timings` log line, by timer. Each value is the mean over the real
    ranks.
    """
    clock: Literal["cpu", "wall"]
    """What the timers measure. With `--real one`, they measure the CPU time of the initializing
    thread.
    """
    timings_line: str | None
    """The `Init timings` line, as the first real rank logged it."""
    cpu_s: float
    """The mean CPU time of a real rank, including all its threads."""
    peak_rss_bytes: int
    """The highest resident memory of any real rank."""
    device_bytes: int
    """All GPU memory that the first real rank allocated, including memory that it freed again."""
    allgathers: list[LibraryAllGather]
    """The AllGathers over the bootstrap ring, in order."""
    largest_direct_bytes: int
    """The largest message that the first real rank sent outside the ring. In released versions of
    NCCL, this is the topology that a rank sends to the other ranks on its host.
    """
    gpu_calls: dict[str, int]
    """How often the first real rank called each function of CUDA and NVML."""
    variables: dict[str, str]
    """The values of your `NCCL_*` variables, of `LD_PRELOAD` and of `EMUCOLL_LINK`."""
    left_out: list[str]
    """The parts of a real job that this run cannot observe. The possible entries are `network`,
    `root` and `GPU`, and with `--real bootstrap` also `RAS` and `after bootstrap`.
    """
    warnings: list[str] = []
    """The different warnings that NCCL has logged, with N in place of each number."""
    bootstrap: LibraryBootstrap | None = None
    """Only with `--real bootstrap`. All ranks then share one process, so `cpu_s` and
    `peak_rss_bytes` are a rank's share of it. There are no timers, AllGathers and GPU calls.
    """
