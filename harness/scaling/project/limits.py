"""Finds the sizes from which a job fails rather than slows, and the settings that move them.

A projection simulates without limits, and notes the longest time of any rank in each phase. A
timeout is exceeded where that time is longer. Between two simulated sizes the first such size is
searched by a few more simulations, and beyond them it is extrapolated.
"""

import errno
import math
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

import msgspec

from emucoll.formation.nccl import UNSTAGGERED_RANKS_2_22, NcclMultiRoot, NcclRoot
from emucoll.harness.diagnosis.init_analysis.naming import format_ranks
from emucoll.harness.formatting import pluralize
from emucoll.harness.results.analysis.growth import growth_factor
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.runtime.ranks.state import START_SKEW
from emucoll.harness.runtime.simulation.tasks import Task, Times
from emucoll.harness.scaling.estimate.projection.simulators import simulate_all_ranks
from emucoll.harness.scaling.estimate.question import roots_at_size, skew_at_size
from emucoll.harness.scaling.project.advice import first_job
from emucoll.harness.scaling.project.carried import release_of
from emucoll.harness.scaling.project.command_lines import format_run_command
from emucoll.harness.scaling.project.overflow import first_overflow
from emucoll.harness.scaling.project.schema import FAILS_WARNING, Failure
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.scaling.project.verdict import describe_failure
from emucoll.harness.scaling.project.workloads import projection_of
from emucoll.harness.spec.job_settings import (
    StoreTimeout,
    open_files_setting,
    roots_setting,
    store_timeout_of,
)
from emucoll.harness.spec.layouts import scalable_layout
from emucoll.harness.spec.profiles.clusters import MAX_SIMULATED_RANKS, Cluster
from emucoll.harness.spec.profiles.loader import with_change
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.skew import LateRanks
from emucoll.harness.spec.units import format_time
from emucoll.hosts import HostMap, host_sizes
from emucoll.net.base import LISTEN_BACKLOG
from emucoll.plans.releases import is_ahead_of_its_plan
from emucoll.sim.limits import (
    DEFAULT_NOFILE,
    is_store_call,
)
from emucoll.wire.nccl import UNIQUE_ID_BYTES
from emucoll.wire.tcpstore import LENGTH_BYTES

MAX_EXTRAPOLATION = 1000
"""The factor by which a size that follows from fitted growth may exceed the largest simulated."""
MIN_SEARCHED_RANKS = 8192
"""The ranks, of all its simulations together, that a search may always use."""
DEFAULT_RENDEZVOUS_TIMEOUT_S = 900.0
"""That of torchrun's default back end, `static` (LaunchConfig in PyTorch 2.13)."""
RENDEZVOUS_S_PER_HOST = 10 / 4000
"""A whole torchrun job of 4,000 hosts took 10 s, with work that is linear (pytorch #124982)."""
_FAR_EXTRAPOLATION = 16
_LIFTED = {"limits.nofile": 2**30, "limits.store_timeout": "24h", "limits.connect_retries": 10_000}
"""Values that put each limit out of the way of a run that is to show another."""
_LONGEST_RUN_S = 43_200
"""The virtual time that such a run is given, so that it does not end at its own deadline."""


class _Size(NamedTuple):
    """The fewest ranks that fail, and how that is known."""

    n: int
    exact: bool
    basis: str


class _Limit(NamedTuple):
    """A limit that the job reaches."""

    key: str
    value: object
    """The key's value as it is written on the command line."""
    what: str
    setting: str
    size: _Size
    remedy: str = ""
    cause: str = ""
    """The late start that reaches the limit, if the job's size does not."""


def find_failures(
    spec: ProjectSpec,
    cluster: Cluster,
    by_size: Mapping[int, Times],
    make_task: Callable[[int], Task],
    searched_ranks: int,
) -> list[Failure]:
    """Return the ways in which the first plan fails, the smallest size first.

    `by_size` has its simulations so far, and `make_task` makes that of another size. Searching may
    simulate `searched_ranks` more ranks in all.
    """
    job = _ProjectedJob(spec, cluster, by_size, make_task, max(searched_ranks, MIN_SEARCHED_RANKS))
    limits = [*job.descriptors(), *job.store_timeout(), *job.retries(), *job.rendezvous()]
    limits += job.overflow()
    limits = [limit for limit in limits if limit.size.n <= MAX_SIMULATED_RANKS]
    limits.sort(key=lambda limit: limit.size.n)
    return [
        Failure(
            what=limit.what,
            from_n=limit.size.n,
            cause=limit.cause,
            setting=limit.setting,
            remedy=limit.remedy,
            plan=spec.names[0],
            key=limit.key,
            exact=limit.size.exact,
            basis=limit.size.basis,
            command=job.command(limit, earlier=limits[:index]),
        )
        for index, limit in enumerate(limits)
    ]


def failure_warnings(spec: ProjectSpec, failures: list[Failure]) -> list[RunWarning]:
    """Return a warning for each failure that a requested size would meet."""
    return [
        RunWarning(
            code=FAILS_WARNING,
            text=f"With {failure.plan}, the job would not start. {describe_failure(failure)} The "
            "reported times ignore this limit.",
        )
        for failure in failures
        if failure.from_n <= max(spec.n)
    ]


class _ProjectedJob:
    """The first plan of a projection, with its groups, at any size."""

    def __init__(
        self,
        spec: ProjectSpec,
        cluster: Cluster,
        by_size: Mapping[int, Times],
        make_task: Callable[[int], Task],
        searched_ranks: int,
    ) -> None:
        self._spec, self._cluster, self._make_task = spec, cluster, make_task
        self._by_size, self._largest = by_size, max(by_size)
        self._ranks_left = searched_ranks
        self._limits, self._costs = cluster.limits, cluster.costs()
        self._resolved = resolve(make_task(self._largest).spec)
        self._longest_s = {n: self._due_to_size(n, times) for n, times in by_size.items()}
        """The longest time in each phase by size, to which searches add."""
        self._layout = scalable_layout(spec.groups)
        self._unit = 1 if self._layout is None else self._layout.min_nranks
        self._queue = min(LISTEN_BACKLOG, self._costs.somaxconn) + 1
        """The connections that a root's accept queue takes: one more than the backlog."""
        roots = self._resolved.nroots if spec.roots is not None else None
        self._per_root = self._resolved.plan.formation.ranks_per_root
        """The ranks of each root, which are as many at all sizes; 0 if one root has all."""
        if self._per_root and roots:
            self._per_root = -(-self._largest // roots)
        self._meshes = {
            kind.kind
            for kind in by_size[self._largest].groups
            if kind.descriptors > self._largest * self._resolved.plan.held_descriptors
        }
        """The kinds of groups for which a rank holds more descriptors than for NCCL's."""

    def _due_to_size(self, n: int, times: Times) -> Mapping[str, float]:
        """Return the longest time in each phase, without the store's waits for late ranks. Those
        differ between sizes by chance, which would pass for growth.
        """
        if self._resolved.spec.start_skew is None or "store" not in self._resolved.servers:
            return times.longest_s
        task = self._make_task(n)
        punctual = task._replace(spec=msgspec.structs.replace(task.spec, start_skew=None))
        longest_s = dict(times.longest_s)
        for phase, seconds in simulate_all_ranks(punctual).longest_s.items():
            if is_store_call(phase) and phase in longest_s:
                # A skew can also shorten a wait, since it spreads the load on the store.
                longest_s[phase] = min(longest_s[phase], seconds)
        return longest_s

    def descriptors(self) -> Iterator[_Limit]:
        """Yield the limits of open files. A root has none: it holds one connection at a time."""
        nofile, key = self._limits.nofile or DEFAULT_NOFILE, "limits.nofile"
        raised = open_files_setting(max(nofile, self._largest) + 1)
        setting = f"{raised} ({self._describe(key, f'{nofile:,}')}) before torchrun starts"
        plan, groups = self._resolved.plan, self._resolved.groups
        # The clients of a ring that forms through the store leave while others still come.
        groups_keep_store = "store" in groups.servers and self._spec.group_init != "ncclx"
        lookup_keeps_store = plan.has_lookup and "store" in plan.servers
        if plan.front is not None or lookup_keeps_store or groups_keep_store:
            has_more_clients = groups.formation is not None and groups.formation.server == "store"
            exact = not (self._spec.groups and has_more_clients)
            basis = "The store needs one descriptor for its listener, and one for each rank."
            size = _Size(self._round_up(nofile), exact, basis)
            if plan.has_own_lookup and plan.front is None and not groups_keep_store:
                ranks = plan.ranks_per_store_client(self._resolved.spec.ranks_per_host)
                basis = (
                    "The size is estimated from the formation's store_clients_per_host, without "
                    "which every rank counts as a client of the store."
                )
                size = _Size(self._round_up(nofile * ranks), False, basis)
            yield _Limit(key, nofile, "the store runs out of descriptors", setting, size)
        if of_ranks := self._descriptors_of_ranks(nofile):
            yield _Limit(key, nofile, "the ranks run out of descriptors", setting, of_ranks)

    def _descriptors_of_ranks(self, nofile: int) -> _Size | None:
        """Return the size from which a rank's groups hold more than `nofile` descriptors."""
        own = self._resolved.plan.held_descriptors
        held = {
            n: own + sum(kind.descriptors for kind in times.groups) / n
            for n, times in sorted(self._by_size.items())
        }
        basis = "The size is estimated from the mean number of descriptors per rank."
        # Only the full meshes of gloo groups grow with the job, and they do so linearly.
        sizes = list(held)[-2:]
        meshes = [
            sum(kind.descriptors for kind in self._by_size[n].groups if kind.kind in self._meshes)
            / n
            for n in sizes
        ]
        if meshes[-1] > meshes[0]:
            slope = (meshes[-1] - meshes[0]) / (sizes[-1] - sizes[0])
            n = self._largest + (nofile + 1 - held[self._largest]) / slope
            return _Size(self._round_up(n), False, basis)
        first = next((n for n in held if held[n] > nofile), None)
        return None if first is None else _Size(first, False, basis)

    def store_timeout(self) -> Iterator[_Limit]:
        """Yield the limit of the time for which a rank waits in one call of the store."""
        if "store" not in self._resolved.servers:
            return
        sizes = [*self._store_waits_of_all_ranks(), *self._store_waits_of_groups()]
        timeout = store_timeout_of(self._resolved, "bootstrap.create_store")
        late_n = self._size_with_too_late_start(self._seconds_of(timeout))
        if late_n is not None and all(size.n > late_n for size, _ in sizes):
            basis = f"In a simulation of {late_n:,} ranks, the job starts if no rank is late."
            size = _Size(late_n, True, basis)
            cause = self._describe_late_start(late_n, self._seconds_of(timeout), in_store=True)
        elif sizes:
            (size, timeout), cause = min(sizes), ""
        else:
            return
        key, timeout_s = "limits.store_timeout", self._seconds_of(timeout)
        setting = f"{timeout.setting} ({self._describe(key, f'{timeout_s:g} s')})"
        what = "a call to the store times out"
        yield _Limit(key, format_time(timeout_s), what, setting, size, cause=cause)

    def _size_with_too_late_start(self, timeout_s: float) -> int | None:
        """Return the first requested size at which the store times out only for late ranks."""

        def times_out(longest_s: Mapping[str, float]) -> bool:
            return any(s > timeout_s for phase, s in longest_s.items() if is_store_call(phase))

        for n in sorted(self._spec.n):
            if times_out(self._by_size[n].longest_s) and not times_out(self._longest_s[n]):
                return n
        return None

    def _describe_late_start(self, n: int, timeout_s: float, in_store: bool) -> str:
        """Return a clause that names the ranks for which others wait longer than `timeout_s`."""
        run = resolve(self._make_task(n).spec)
        if not isinstance(skew := run.spec.start_skew, LateRanks):
            last_s = self._by_size[n].longest_s.get(START_SKEW, 0.0)
            return f"the last rank starts {last_s:,.4g} s late"
        late_s = skew.late_s
        if in_store and run.plan.front is not None:
            # Under torchrun, the store's clients wait only for the ranks that publish unique ids.
            leaders = run.plan.front.leaders(n, run.nroots)
            late_s = {rank: late_s[rank] for rank in leaders if rank in late_s} or late_s
        last_s = max(late_s.values())
        too_late = {rank: s for rank, s in late_s.items() if s >= min(timeout_s, last_s)}
        verb = "starts" if len(too_late) == 1 else "start"
        bound = "up to " if len(set(too_late.values())) > 1 else ""
        return f"{format_ranks(too_late)} {verb} {bound}{last_s:,g} s late"

    def _seconds_of(self, timeout: StoreTimeout) -> float:
        return self._limits.store_timeout_s or timeout.default_s

    def _store_waits_of_all_ranks(self) -> list[tuple[_Size, StoreTimeout]]:
        """Return the sizes at which the store times out before the groups are created."""
        timeout = store_timeout_of(self._resolved, "bootstrap.create_store")
        timeout_s = self._seconds_of(timeout)
        if (found := self._search(is_store_call, timeout_s)) is not None:
            return [(found, timeout)]
        waits = (
            {n: self._longest_s[n].get(phase, 0.0) for n in self._by_size}
            for phase in filter(is_store_call, self._longest_s[self._largest])
        )
        sizes = [self._extrapolate(wait_s, timeout_s) for wait_s in waits]
        return [(size, timeout) for size in (*sizes, *self._hidden_store_waits(timeout_s)) if size]

    def _store_waits_of_groups(self) -> Iterator[tuple[_Size, StoreTimeout]]:
        """Yield the sizes at which a kind of groups waits too long for its unique ids. Of groups,
        a projection knows the mean wait, and not the longest.
        """
        for figures in self._by_size[self._largest].groups:
            if figures.kind in self._meshes:  # a mesh makes many short calls in that phase
                continue
            phase = f"groups.{figures.kind}.store"
            timeout = store_timeout_of(self._resolved, phase)
            wait_s = {n: times.phases.get(phase, 0.0) for n, times in self._by_size.items()}
            if size := self._extrapolate(wait_s, self._seconds_of(timeout)):
                yield size, timeout

    def _hidden_store_waits(self, timeout_s: float) -> Iterator[_Size]:
        """Yield the sizes at which the store times out for reasons that small sizes do not show."""
        costs, plan, beyond = self._costs, self._resolved.plan, self._largest + 1
        if timeout_s <= costs.syn_give_up_s:
            # All ranks connect at once, and each round of SYNs fills the accept queue once.
            rounds = 1 + sum(retry_s < timeout_s for retry_s in costs.syn_retries_s)
            queue = costs.somaxconn + 1
            basis = (
                f"The size is an estimate. Ranks send {pluralize(rounds, 'round')} of SYNs before "
                f"the timeout, and the accept queue admits {queue:,} connections per round."
            )
            yield _Size(self._round_up(max(rounds * queue + 1, beyond)), False, basis)
        if plan.front is not None and (per_root := self._per_root):
            n = math.sqrt(timeout_s * per_root / (LENGTH_BYTES + UNIQUE_ID_BYTES) / costs.byte_s)
            basis = (
                "The size is estimated from the time that the store needs to send the unique ids "
                "of all roots to every rank."
            )
            yield _Size(self._round_up(max(n, beyond)), False, basis)

    def retries(self) -> Iterator[_Limit]:
        """Yield the limit of the tries with which a rank connects to a root whose queue is full."""
        formation, costs, limits = self._resolved.plan.formation, self._costs, self._limits
        if not isinstance(formation, NcclRoot):
            return
        pauses_s = list(limits.backoff(formation)[errno.ETIMEDOUT])
        patience_s = (len(pauses_s) + 1) * costs.syn_give_up_s + sum(pauses_s)
        # The largest burst is that of the most ranks which check in without a stagger.
        unstaggered = min(self._per_root or self._largest, self._spec.uid_stagger_threshold)
        if formation.check_in.collects:
            unstaggered = UNSTAGGERED_RANKS_2_22
        if self._queue < unstaggered:
            self._simulate(max(self._unit, unstaggered - unstaggered % self._unit))
        size = self._search(lambda phase: phase == "bootstrap.send", patience_s)
        if size is None and not (self._per_root or formation.check_in.collects):
            size = self._overload_of_root(patience_s)
        if size is None:
            return
        key, setting = "limits.connect_retries", f"net.core.somaxconn ({costs.somaxconn:,})"
        if self._queue > LISTEN_BACKLOG:  # NCCL asks for no longer queue
            how = roots_setting(self._resolved.plan, size.n, NcclMultiRoot.ranks_per_root)
            setting = f"the number of roots (now {self._resolved.nroots:,}; use {how})"
            if formation.check_in.collects:
                setting = "the release to NCCL 2.23 or later, which can have several roots,"
        if limits.has_fixed_retries(formation):
            setting += " or net.ipv4.tcp_syn_retries (this release always tries 3 times)"
        else:
            setting += f" or NCCL_SOCKET_RETRY_CNT ({self._describe(key, limits.connect_retries)})"
        what = "ranks give up connecting to a root whose accept queue is full"
        yield _Limit(key, limits.connect_retries, what, setting, size)

    def _overload_of_root(self, patience_s: float) -> _Size | None:
        """Return the size from which a single root that answers eagerly, and more slowly than ranks
        come, keeps its queue full for `patience_s` seconds. None if it keeps up.
        """
        costs, rate = self._costs, self._resolved.spec.uid_stagger_rate
        check_in_s = costs.accept_s + 3 * costs.recv_s
        service_s = check_in_s + costs.connect_s + 2 * costs.latency_s + 2 * costs.send_s
        served = 1 / (service_s * rate) if rate else 0.0  # the share that is served while they come
        if served >= 1:
            return None
        full_from_s = self._queue / (rate * (1 - served)) if rate else 0.0
        n = (full_from_s + patience_s) / service_s + self._queue
        # The root may also idle between rounds of SYNs, each of which fills the queue once.
        rounds = patience_s // costs.syn_give_up_s * (len(costs.syn_retries_s) + 1)
        if rounds * served < 1:
            n = min(n, rounds * self._queue / (1 - rounds * served))
        basis = (
            f"The size is an estimate. The root serves {1 / service_s:,.0f} ranks per second, but "
            f"they arrive faster. Each rank keeps trying for {patience_s:,.0f} s."
        )
        return _Size(self._round_up(max(n, self._largest + 1)), False, basis)

    def rendezvous(self) -> Iterator[_Limit]:
        """Yield the limit of torchrun's rendezvous, which precedes the plans of PyTorch."""
        if self._resolved.plan.front is None:
            return
        key = "limits.rendezvous_timeout"
        stated = self._cluster.profile.values.get(key)
        timeout_s = DEFAULT_RENDEZVOUS_TIMEOUT_S if stated is None else stated.value
        per_host = host_sizes(self._resolved.spec.ranks_per_host)
        skew_s = self._longest_s[self._largest].get(START_SKEW, 0.0)
        n = (timeout_s - skew_s) / RENDEZVOUS_S_PER_HOST * sum(per_host) / len(per_host)
        basis = (
            "The rendezvous is not simulated. It is reported to take 10 s for 4,000 hosts (pytorch "
            "#124982). The estimate scales that time with the number of hosts, and adds the delay "
            "of the host that starts last. This applies to the backend `static`, and not to `c10d`."
        )
        setting = f"torchrun --rdzv-conf timeout=… ({self._describe(key, f'{timeout_s:g} s')})"
        size, cause = _Size(self._round_up(n), False, basis), ""
        for requested in sorted(self._spec.n):
            if self._longest_s[requested].get(START_SKEW, 0.0) >= timeout_s:
                size = _Size(requested, False, "The rendezvous waits for the last host.")
                cause = self._describe_late_start(requested, timeout_s, in_store=False)
                break
        what = "torchrun's rendezvous times out"
        yield _Limit(key, format_time(timeout_s), what, setting, size, cause=cause)

    def overflow(self) -> Iterator[_Limit]:
        """Yield the limit of NCCL's bidirectional ring, which no setting moves."""
        is_bidirectional = is_ahead_of_its_plan(release_of(self._spec))
        if (overflow := first_overflow(self._resolved.plan, is_bidirectional)) is None:
            return
        basis = (
            "NCCL computes the offset of a record in an `int`, and the largest record has "
            f"{overflow.record_bytes:,} bytes. This is so in the source of 2.28.7 to 2.31.2, and "
            "is assumed for later releases."
        )
        yield _Limit(
            key="",
            value=None,
            what="NCCL's bidirectional ring overflows an `int`, and writes outside its buffer",
            setting=f"the size of a record ({overflow.record_bytes:,} bytes)",
            size=_Size(self._round_up(overflow.nranks), True, basis),
            remedy="No setting avoids that. Use NCCL 2.28.3 or earlier, or make the slices "
            "`size_t` in socketRingAllGather (src/bootstrap.cc).",
        )

    def command(self, limit: _Limit, earlier: list[_Limit]) -> str | None:
        """Return the run in virtual time that meets `limit`, and none of the `earlier` ones. None
        if no run has this limit, this rank order, or these groups at another size.
        """
        spec, run, n = self._spec, self._resolved.spec, limit.size.n
        has_listed_groups = spec.groups and self._layout is None
        if limit.key not in _LIFTED or has_listed_groups or spec.rank_order != "host":
            return None
        if projection_of(spec).recorder:  # it may not work at that size, and no limit ends its run
            return None
        if self._by_size[self._largest].extrapolated_from:  # `run` would refuse the AllGather
            return None
        changes: dict[str, object] = {
            other.key: _LIFTED[other.key] for other in earlier if other.key in _LIFTED
        }
        changes.pop(limit.key, None)
        # A run has NCCL's retries in any case, but other limits only if its cluster states them.
        if limit.key not in (*self._cluster.profile.values, "limits.connect_retries"):
            changes[limit.key] = limit.value
        hosts = max(HostMap(n, run.ranks_per_host).count, -(-n // self._cluster.gpus_per_host))
        if hosts > self._cluster.hosts:
            changes["hosts"] = hosts
        cluster = spec.cluster
        for key, value in changes.items():
            cluster = with_change(cluster, key, value)
        job = msgspec.structs.replace(
            first_job(spec),
            n=(n,),
            cluster=cluster,
            roots=roots_at_size(spec.roots, max(spec.n), n),
            start_skew=skew_at_size(spec.start_skew, n),
        )
        if self._layout not in (None, spec.groups):  # as typed, they fit one size only
            job = msgspec.structs.replace(job, groups=self._layout or (), groups_text=None)
        return format_run_command(job, _LONGEST_RUN_S)

    def _describe(self, key: str, value: object) -> str:
        """Return a limit's present value, and where it comes from."""
        stated = self._cluster.profile.values.get(key)
        if stated is None:
            return f"{value} by default"
        return f"now {value}" if stated.source is not None else f"assumed to be {value}"

    def _round_up(self, n: float) -> int:
        """Return the first size from `n` on that the groups fit."""
        return max(1, math.ceil(n / self._unit)) * self._unit

    def _simulate(self, n: int) -> bool:
        """Simulate `n` ranks without their groups, unless that is done. Return False if that would
        cost too much, or is more than was projected.
        """
        if n not in self._longest_s:
            has_listed_groups = self._spec.groups and self._layout is None
            if n > min(self._ranks_left, self._largest) or has_listed_groups:
                return False
            self._ranks_left -= n
            self._longest_s[n] = self._due_to_size(n, simulate_all_ranks(self._make_task(n)))
        return True

    def _search(self, is_limited: Callable[[str], bool], limit_s: float) -> _Size | None:
        """Return the first size at which a rank stays longer than `limit_s` in a phase that
        `is_limited`, by bisection. None if no simulated size does.
        """

        def fails(n: int) -> bool:
            return any(s > limit_s for name, s in self._longest_s[n].items() if is_limited(name))

        high = min(filter(fails, self._longest_s), default=None)
        if high is None:
            return None
        low = max((n for n in self._longest_s if n < high), default=0)
        while (middle := self._round_up((low + high) // 2)) < high and middle > low:
            if not self._simulate(middle):
                break
            low, high = (low, middle) if fails(middle) else (middle, high)
        # `run` has no rank order, and the search leaves out the groups.
        exact = (
            high - low == self._unit and self._spec.rank_order == "host" and not self._spec.groups
        )
        starts = f"starts with {pluralize(low, 'rank')} and " if low else ""
        basis = f"In simulations, the job {starts}fails with {pluralize(high, 'rank')}."
        return _Size(high, exact, basis)

    def _extrapolate(self, wait_s: Mapping[int, float], limit_s: float) -> _Size | None:
        """Return the first size at which a wait, which is known for some sizes, exceeds `limit_s`
        if it grows as it does there. None if that is too far beyond them.
        """
        if not wait_s[self._largest]:
            return None
        factor_at = growth_factor(wait_s)
        horizon = min(MAX_SIMULATED_RANKS, MAX_EXTRAPOLATION * self._largest)
        needed_factor = limit_s / wait_s[self._largest]
        if factor_at(horizon) <= needed_factor:
            return None
        sizes = range(self._unit, horizon + self._unit, self._unit)
        n = sizes[bisect_left(sizes, needed_factor, key=factor_at)]
        basis = f"The size is extrapolated from simulations of up to {self._largest:,} ranks."
        if n > _FAR_EXTRAPOLATION * self._largest:
            basis += " So far beyond them, it can be wrong by a factor of ten."
        return _Size(n, False, basis)
