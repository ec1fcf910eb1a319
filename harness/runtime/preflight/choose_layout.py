"""Choose the number of workers and the start window with which a run fits a machine, or explain
why none does.

`choose_layout` turns a `Demand` (what the formation, the AllGathers and the flags ask for) and a
`Machine` into a `Layout`.

The functions are pure: equal arguments give equal answers. A run that fits also fits with fewer
ranks. An unknown limit never blocks a run. All ranks start together unless descriptors
forbid it (the store's, or a worker's where there can't be more workers). A start window that is
chosen here also fits the store's accept queue.

This module must not know how the machine was read, nor formations and AllGathers by name.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace

from emucoll.errors import UsageError
from emucoll.harness.runtime.preflight.limits import Limit, check_limits
from emucoll.harness.runtime.preflight.resource_usage import Costs, Demand, ResourceUsage, ceil_div
from emucoll.harness.spec.run import INT_MAX, MIN_START_WINDOW
from emucoll.machine import Machine

MAX_WORKERS_FOR_COORDINATOR = 64
"""Close to the limit of descriptors, ever more workers would be needed to free the last few."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Estimates:
    """Rough estimates of a run's time and memory, for a user who decides whether to wait."""

    transfers: int
    """The number of blocks that the AllGathers deliver, summed over all ranks."""
    moved_bytes: int
    """The bytes of all delivered records, without headers."""
    start_s: float
    formation_s: float
    allgather_s: float
    low_s: float
    high_s: float
    """`low_s` and `high_s` bound the sum of `start_s`, `formation_s` and `allgather_s`."""
    worker_memory_bytes: int
    """The memory of all workers, their verification tables included."""
    server_memory_bytes: int
    """The memory of the root, the store and the controller."""
    kernel_memory_bytes: int
    """The kernel's memory for all sockets: slabs and buffers."""
    memory_bytes: int
    """The sum of the workers', the servers' and the kernel's memory."""

    @property
    def seconds(self) -> float:
        """The seconds that the whole run is expected to take."""
        return self.start_s + self.formation_s + self.allgather_s


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """How a run would be laid out on a machine, and whether it fits."""

    nranks: int
    workers: int
    window: int | None
    """How many ranks of one worker may form at once; None if all start together."""
    estimates: Estimates
    limits: tuple[Limit, ...]
    base: ResourceUsage
    """The usage with one worker and no window, from which the layout was chosen."""

    @property
    def largest_that_fits(self) -> int:
        """The most ranks that this machine has room for, all else being equal; 0 if not even one
        fits.

        Calculated only when it is read, since the search takes longer than all other checks.
        """
        return _most_ranks_that_fit(self.base, self.fits)

    @property
    def fits(self) -> bool:
        """True if no exceeded limit blocks the run."""
        return not self.blocking_limits

    @property
    def blocking_limits(self) -> tuple[Limit, ...]:
        """The exceeded limits that block the run."""
        return tuple(limit for limit in self.limits if limit.blocks_run)

    @property
    def warnings(self) -> tuple[Limit, ...]:
        """The limits that are exceeded without blocking the run, which a result should mention."""
        return tuple(limit for limit in self.limits if not limit.ok and limit.severity == "warn")

    @property
    def ranks_per_worker(self) -> tuple[int, ...]:
        """The number of ranks of each worker. Workers have contiguous shares in rank order, and the
        first n mod w of them have one rank more.
        """
        share, rest = divmod(self.nranks, self.workers)
        return tuple(share + 1 if worker < rest else share for worker in range(self.workers))


def choose_layout(demand: Demand, machine: Machine, costs: Costs | None = None) -> Layout:
    """Return the layout (the number of workers, and the start window) with which `demand` runs on
    `machine`. If no layout fits, return the least demanding one, with the limits that block it.

    Raises UsageError for counts below 1.
    """
    base = _initial_usage(demand, machine, costs)
    usage, limits = _first_candidate_that_fits(base)
    return Layout(
        nranks=usage.nranks,
        workers=usage.workers,
        window=usage.window,
        estimates=_estimate_time_and_memory(usage),
        limits=limits,
        base=base,
    )


def fits(demand: Demand, machine: Machine, costs: Costs | None = None) -> bool:
    """Return whether any layout of `demand` fits `machine`: the same as `choose_layout(...).fits`,
    without the estimates.

    Raises UsageError for counts below 1.
    """
    _, limits = _first_candidate_that_fits(_initial_usage(demand, machine, costs))
    return not any(limit.blocks_run for limit in limits)


def explain_blocking_limits(layout: Layout) -> str:
    """Return the error message of a run that does not fit: the limits in the way, their arithmetic
    and remedies, and the most ranks that would fit.
    """
    limits = (f"{limit.name}: {limit.explanation}" for limit in layout.blocking_limits)
    return "\n".join([describe_fit(layout), *limits, describe_largest_fit(layout)])


def describe_fit(layout: Layout) -> str:
    """Say whether the run fits this machine."""
    if layout.fits:
        return "The run fits this machine."
    return f"{layout.nranks:,} ranks don't fit this machine."


def describe_largest_fit(layout: Layout) -> str:
    """Say how many ranks would fit. This is empty for a run with process groups that fits."""
    if layout.base.demand.has_groups:  # groups fix the number of ranks, so no other is proposed
        advice = "Use fewer ranks or groups. `emucoll project` accepts --groups at any size."
        return "" if layout.fits else advice
    if largest := layout.largest_that_fits:
        return f"With the same options, -np {largest} is the most that fits."
    return "With these options, not even one rank fits."


# --- Workers and window --------------------------------------------------------------------------


def _initial_usage(demand: Demand, machine: Machine, costs: Costs | None) -> ResourceUsage:
    """Return the usage with one worker and no window. Raises UsageError for counts below 1."""
    for flag, value in (("-np", demand.nranks), ("--workers", demand.workers)):
        if value is not None and value < 1:
            raise UsageError(f"{flag} is {value}: expected at least 1")
    return ResourceUsage(demand=demand, machine=machine, costs=costs or Costs())


def _first_candidate_that_fits(base: ResourceUsage) -> tuple[ResourceUsage, tuple[Limit, ...]]:
    """Return the first candidate that fits, with its limits. If none fits, return the last
    candidate, which demands the least.
    """
    for usage in _candidates(base):
        limits = check_limits(usage)
        if not any(limit.blocks_run for limit in limits):
            break
    return usage, limits


def _candidates(base: ResourceUsage) -> Iterator[ResourceUsage]:
    """Yield the layouts to try, the preferred ones first.

    Layouts with the user's start window, or none, come first. Then come those with a window that is
    chosen here, which saves descriptors by letting only some ranks form at once. Within each, as
    many workers as are useful come before as few as possible.
    """
    for workers in _worker_counts(base, base.demand.window):
        yield replace(base, workers=workers, window=base.demand.window)
    may_choose_window = base.demand.windowable and base.demand.window is None
    window_saves_fds = base.extra_fds_while_forming > 0 or base.store_descriptors > 0
    if may_choose_window and window_saves_fds and base.free_descriptors is not None:
        wanted = _workers_to_fill_store(base)
        for workers in _worker_counts(base, window=MIN_START_WINDOW, wanted=wanted):
            yield replace(base, workers=workers, window=_widest_window(base, workers))


def _worker_counts(base: ResourceUsage, window: int | None, wanted: int = 1) -> list[int]:
    """Return the numbers of workers to try with this start window: first the most that descriptors,
    ports and cores ask for, as far as memory allows; then the fewest that are possible. If the user
    has chosen a number, that is the only one.

    `wanted` is a further number of workers that the caller would like to have.
    """
    if base.demand.workers is not None:
        return [min(base.demand.workers, base.nranks)]
    fewest = max(base.min_workers_for_fds(window), _min_workers_for_ports(base))
    cores = max(1, math.ceil(base.cores))
    useful = max(fewest, wanted, cores, _workers_for_coordinator(base))
    if useful > cores:  # round up, so that each core has the same number of workers
        useful = ceil_div(useful, cores) * cores
    useful = max(fewest, min(useful, _max_workers_for_memory(base)))
    return [min(useful, base.nranks), min(fewest, base.nranks)]


def _workers_for_coordinator(base: ResourceUsage) -> int:
    """Return the fewest workers that leave a coordinating rank a descriptor for every rank. If no
    number of workers can, the program will have to do without such a rank, and 1 is returned.
    """
    if not base.demand.has_coordinating_rank or base.free_descriptors is None:
        return 1
    left = base.free_descriptors - base.nranks
    ranks_per_worker = left // base.demand.formed_descriptors
    if ranks_per_worker < 1:
        return 1
    workers = ceil_div(base.nranks, ranks_per_worker)
    return workers if workers <= MAX_WORKERS_FOR_COORDINATOR else 1


def _min_workers_for_ports(base: ResourceUsage) -> int:
    """Return the fewest workers whose source addresses hold all listeners in the half of the port
    range that the kernel gives to listeners. The other half is then left for connections.
    """
    # With IPv6 all workers share the address ::1, so more workers bring no more ports.
    if not base.half_port_range or base.demand.ipv6:
        return 1
    return ceil_div(base.nranks * max(1, base.demand.listeners_per_rank), base.half_port_range)


def _max_workers_for_memory(base: ResourceUsage) -> int:
    """Return the most workers that there is memory for, in the machine and in the cgroup. `base` is
    the usage with one worker.
    """
    machine = base.machine
    available = [] if machine.memory_available_bytes is None else [machine.memory_available_bytes]
    if machine.cgroup_memory_limit_bytes is not None:
        available.append(
            machine.cgroup_memory_limit_bytes - (machine.cgroup_memory_used_bytes or 0)
        )
    if not available:  # no limit is known
        return base.nranks
    with_one_worker = base.memory_bytes
    per_further_worker = max(1, replace(base, workers=2).memory_bytes - with_one_worker)
    return 1 + max(0, min(available) - with_one_worker) // per_further_worker


def _workers_to_fill_store(base: ResourceUsage) -> int:
    """Return the number of workers from which on the store, and not the workers' descriptors,
    limits how many ranks can bootstrap at once. With fewer workers the start window would be
    smaller than necessary.
    """
    if not base.free_descriptors:
        return 1
    fds_of_all_ranks = base.nranks * base.demand.formed_descriptors
    # As many ranks as the store can serve at once hold further descriptors while they form.
    forming = min(base.store_capacity, _accept_queue_to_fit(base) or base.nranks)
    fds_while_forming = forming * base.extra_fds_while_forming
    return ceil_div(fds_of_all_ranks + fds_while_forming, base.free_descriptors)  # of one worker


def _accept_queue_to_fit(base: ResourceUsage) -> int | None:
    """Return the length of the store's accept queue, if the start window is to fit it."""
    demand = base.demand
    # A rank that waits on purpose keeps its place in the window, so a narrow window would repeat
    # these waits many times. They also spread the ranks' connections out.
    if demand.uses_store != "builtin" or demand.stagger_s or demand.skew_s:
        return None
    return base.machine.somaxconn


def _widest_window(base: ResourceUsage, workers: int) -> int | None:
    """Return the largest window that the descriptors of the workers and of the store allow, or None
    if that is all ranks of each worker. If a window is needed, it also fits the accept queue.

    The window is never smaller than MIN_START_WINDOW, below which ranks would wait for each other
    forever.
    """
    ranks_per_worker = ceil_div(base.nranks, workers)
    bounds = [ranks_per_worker]
    if base.free_descriptors is not None:
        free = base.free_descriptors
        if base.extra_fds_while_forming:
            # A worker: what its formed ranks leave over is for the ranks that are forming.
            held = ranks_per_worker * base.demand.formed_descriptors
            bounds.append((free - held) // base.extra_fds_while_forming)
        if base.store_descriptors:
            # The store: it serves the windows of all workers, and keeps a margin for connections
            # that it has not seen close yet.
            usable = int(free * base.costs.store_share)
            bounds.append(usable // (workers * base.store_descriptors))
    window = max(MIN_START_WINDOW, min(bounds))
    if window >= ranks_per_worker:
        return None
    if queue := _accept_queue_to_fit(base):
        window = min(window, max(MIN_START_WINDOW, queue // workers))
    return window


def _most_ranks_that_fit(base: ResourceUsage, base_fits: bool) -> int:
    """Return the most ranks that fit the machine, by bisection. That is sound because a run that
    fits also fits with fewer ranks. `base_fits` is whether `base` itself fits.
    """
    # `low` ranks always fit, and `high` ranks never do.
    low, high = (base.nranks, INT_MAX + 1) if base_fits else (0, base.nranks)
    while high - low > 1:
        middle = (low + high) // 2
        if fits(replace(base.demand, nranks=middle), base.machine, base.costs):
            low = middle
        else:
            high = middle
    return low


# --- Estimates -----------------------------------------------------------------------------------


def _estimate_time_and_memory(usage: ResourceUsage) -> Estimates:
    """Estimate the time and the memory of a run with this layout."""
    demand, costs = usage.demand, usage.costs
    busy_cores = min(usage.cores, usage.workers)
    start_s = costs.import_s + usage.processes * costs.process_start_s / usage.cores
    formation_s = usage.nranks * costs.cpu_per_formed_rank_s / busy_cores + demand.stagger_s
    formation_s += demand.skew_s  # the last rank starts late on purpose
    transfers, moved_bytes, messages = 0, 0, 0.0
    for gather in demand.gathers:
        delivered = usage.nranks * usage.blocks(gather)
        transfers += delivered
        moved_bytes += delivered * gather.record_bytes
        # Cut-through coalesces blocks, so only their bytes cost time.
        messages += 0.0 if gather.cut_through else delivered * gather.messages_per_block
    bytes_s = moved_bytes / (costs.bytes_per_s_per_core * busy_cores)
    messages_s = messages / (costs.lockstep_messages_per_s_per_core * busy_cores)
    # CPU work and injected latency overlap; the ranks' local work comes on top.
    allgather_s = max(messages_s + bytes_s, demand.latency_s) + demand.local_s
    # Processes start once, but with restarts the ranks are brought up several times.
    formation_s *= demand.bring_ups
    allgather_s *= demand.bring_ups
    total_s = start_s + formation_s + allgather_s
    # However fast the machine is, the run cannot be shorter than its injected delays.
    injected_delay_s = (demand.latency_s + demand.least_skew_s) * demand.bring_ups
    return Estimates(
        transfers=transfers * demand.bring_ups,
        moved_bytes=moved_bytes * demand.bring_ups,
        start_s=start_s,
        formation_s=formation_s,
        allgather_s=allgather_s,
        low_s=max(total_s * costs.low_factor, injected_delay_s),
        high_s=total_s * costs.high_factor,
        worker_memory_bytes=usage.worker_memory_bytes,
        server_memory_bytes=usage.server_memory_bytes,
        kernel_memory_bytes=usage.kernel_memory_bytes,
        memory_bytes=usage.memory_bytes,
    )
