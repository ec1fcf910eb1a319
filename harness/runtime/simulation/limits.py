"""Ends a simulated run at the limits that its cluster states, with an error that names the limit
and its setting. It looks only at what the processes do: the descriptors that they hold, and how
long they have waited.
"""

import errno
import math
import os

import msgspec

from emucoll.errors import ErrorCode
from emucoll.harness.results.schema import RunError, RunResult
from emucoll.harness.runtime.simulation.cluster import SimulatedCluster
from emucoll.harness.runtime.state_machine import LimitReached
from emucoll.harness.spec.job_settings import NCCLX_TIMEOUT, open_files_setting, store_timeout_of
from emucoll.sim.limits import is_store_call
from emucoll.sim.network import VirtualNetwork


class LimitWatch:
    """Enforces the limits of one run. It adds no event, so it changes no time."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        """Begin to watch a run whose processes have not started yet."""
        self._cluster, self._limits = cluster, cluster.setting.limits
        if self._limits.nofile is not None:
            cluster.world.max_descriptors = self._limits.nofile
            cluster.world.on_too_many_descriptors = self._fail_for_descriptors
        has_own_timeouts = cluster.resolved.workload.makes_own_calls
        default_s = NCCLX_TIMEOUT.default_s if cluster.plan.has_ncclx_timeout else math.inf
        self._store_timeout_s = self._limits.store_timeout_s or default_s
        if self._store_timeout_s < math.inf and not has_own_timeouts:
            cluster.loop.end_at(self._store_timeout_s, self._check_store_calls)

    def _fail(self, error: RunError) -> None:
        if self._cluster.outcome.failure is None:
            self._cluster.fail(LimitReached(error))

    def _fail_for_descriptors(self, network: VirtualNetwork) -> None:
        """End the run because a process needs one descriptor more than it may have."""
        cluster = self._cluster
        if cluster.outcome.failure is not None:
            return
        name, is_rank = cluster.name_of(network.number), network.number < cluster.spec.nranks
        who = "the store" if name == "store" else name
        self._fail(
            RunError(
                code=ErrorCode.LIMIT_REACHED,
                what=f"{who} ran out of descriptors (Too many open files)",
                evidence=f"At {cluster.loop.time():.4g} s it had {network.held_descriptors - 1:,} "
                "connections and listeners open, and needed one more.",
                cause=f"Its soft RLIMIT_NOFILE is {self._limits.nofile:,} (limits.nofile).",
                next=f"Raise {open_files_setting(network.held_descriptors)} before torchrun "
                "starts, and set limits.nofile in the cluster file to match.",
                rank=network.number if is_rank else None,
                peer=None if is_rank else name.rstrip("0123456789 "),
            )
        )

    def _has_timeout(self, phase: str) -> bool:
        """Return whether the timeout limits this phase. That of a cluster holds for all clients of
        the store, and that of NCCLX only for its own.
        """
        if not is_store_call(phase):
            return False
        is_ncclx = store_timeout_of(self._cluster.resolved, phase) is NCCLX_TIMEOUT
        return is_ncclx or self._limits.store_timeout_s is not None

    def _check_store_calls(self) -> None:
        """End the run if a rank's call of the store has timed out. Otherwise check again when the
        oldest call would.
        """
        cluster, timeout_s = self._cluster, self._store_timeout_s
        names, now = cluster.trace.names, cluster.loop.time()
        phases = {index for index, name in enumerate(names) if self._has_timeout(name)}
        calls = [
            (rank.youngest.since, rank.slot)
            for rank in cluster.ranks
            if rank.phase in phases and rank.youngest is not None
        ]
        since, slot = min(calls, default=(now, 0))
        if since + timeout_s > now:
            cluster.loop.end_at(since + timeout_s, self._check_store_calls)
            return
        phase = names[cluster.ranks[slot].phase]
        self._fail(
            RunError(
                code=ErrorCode.LIMIT_REACHED,
                what=f"rank {slot} timed out at the store in phase {phase}",
                evidence=f"It had been waiting since {since:.4g} s. At {now:.4g} s, {len(calls):,} "
                f"of {cluster.spec.nranks:,} ranks were waiting for the store.",
                cause=f"The store's timeout is {timeout_s:g} s (limits.store_timeout).",
                next=f"Raise {store_timeout_of(cluster.resolved, phase).setting}, and set "
                "limits.store_timeout in the cluster file to match.",
                rank=slot,
                phase=phase,
                peer="store",
            )
        )


def name_retry_settings(result: RunResult, cluster: SimulatedCluster) -> None:
    """Add the settings of the retries to the error of a rank that gave up connecting to a root."""
    error = result.error
    if error is None or error.peer != "root" or cluster.spec.inject:
        return
    if not (error.evidence or "").endswith(os.strerror(errno.ETIMEDOUT)):
        return
    settings = "net.ipv4.tcp_syn_retries (kernel.syn_retries)"
    if not cluster.setting.limits.has_fixed_retries(cluster.plan.formation):
        retries = cluster.setting.limits.connect_retries
        settings = f"NCCL_SOCKET_RETRY_CNT (limits.connect_retries, now {retries}) or {settings}"
    result.error = msgspec.structs.replace(
        error,
        code=ErrorCode.LIMIT_REACHED,
        evidence=f"{error.evidence}. The rank had used up its connect retries.",
        next=f"{error.next} You can also raise {settings}.",
    )
