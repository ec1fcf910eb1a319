"""Rejects runs that are impossible on any machine: options that contradict each other, and things
that a plan, a formation or a server cannot do. Each check raises a UsageError that says what to
change.
"""

from emucoll.collectives import ALLGATHERS
from emucoll.collectives.sound import mistakes
from emucoll.errors import UsageError
from emucoll.formation import FORMATIONS
from emucoll.harness.runtime.external.endpoints import (
    check_servers_listen,
    external_root,
    external_servers,
    external_store,
)
from emucoll.harness.runtime.external.libnccl import find_library
from emucoll.harness.runtime.external.torch_store import require_torch
from emucoll.harness.runtime.ranks.fault_injection import RankFaults
from emucoll.harness.spec.faults import ServerKill, WorkerKill
from emucoll.harness.spec.resolved import Resolved
from emucoll.harness.spec.run import Spec
from emucoll.loading import told
from emucoll.plans.nccl import MULTIROOT
from emucoll.plans.new_group import BARRIER_REQUESTS

MAX_BARRIER_REQUESTS = 20_000_000
"""So many requests take about ten minutes, over sockets as in virtual time."""


def validate_run(resolved: Resolved) -> None:
    """Raise UsageError for a run that is impossible on any machine, for example because options
    contradict each other, there is nothing to corrupt, or libnccl is missing.
    """
    _check_user_algorithms(resolved)
    RankFaults(resolved.spec, resolved.plan)  # raises for a fault that could never happen
    _check_root_count(resolved)
    check_group_options(resolved)
    _check_store_barriers(resolved.spec)
    _check_server_options(resolved)
    _check_external_servers(resolved)
    _check_external_ranks(resolved)


def _check_user_algorithms(resolved: Resolved) -> None:
    """Raise UsageError if a user's own AllGather or local work is wrong for this number of
    ranks.
    """
    plan, extent = resolved.plan, resolved.extent
    for gather in plan.gathers:
        schedule = gather.schedule
        if schedule in ALLGATHERS.values():  # built in
            continue
        try:
            mistake = next(mistakes(schedule, extent.nranks, gather.record_bytes), None)
        except Exception as error:
            raise UsageError(
                f"AllGather {schedule.name}: its formulas failed{told(error)}"
            ) from error
        if mistake is not None:
            raise UsageError(f"AllGather {schedule.name}: {mistake}")
    for local in plan.locals:
        try:
            iterations = local.work.iterations(extent) * local.work.calls(extent)
        except Exception as error:
            raise UsageError(
                f"local work {local.work.name}: iterations failed{told(error)}"
            ) from error
        if not isinstance(iterations, int) or iterations < 0:
            raise UsageError(
                f"local work {local.work.name}: iterations are {iterations!r}: expected a whole "
                "number"
            )


def _check_server_options(resolved: Resolved) -> None:
    """Raise UsageError if an option is about a server that the run does not have or cannot use."""
    spec, servers = resolved.spec, resolved.servers
    formation_server = resolved.plan.formation.server
    formation = f"formation {resolved.formation_name}"
    if spec.root != "builtin" and "root" not in servers:
        raise UsageError(f"--root {spec.root}: {formation} has no root, but a {formation_server}")
    for flag, server in (("--root", spec.root), ("--store", spec.store)):
        if (server == "torch" or server.startswith("libnccl")) and spec.ip == "6":
            raise UsageError(
                f"{flag} {server}: the real {flag[2:]} listens on an IPv4 address; leave --ip 6 out"
            )
    if spec.store != "builtin" and "store" not in servers:
        raise UsageError(f"--store {spec.store}: {formation} has no store, but a root")
    if spec.store == "torch":
        require_torch()
    if spec.root.startswith("libnccl"):
        find_library(spec.root.partition(":")[2] or None)
    for fault in spec.faults(ServerKill):
        if fault.server not in servers:
            raise UsageError(f"--inject {fault}: {formation} has no {fault.server}")


def _check_external_servers(resolved: Resolved) -> None:
    """Raise UsageError if a server at a given address cannot serve the run."""
    spec = resolved.spec
    external_store(spec)  # raises for an invalid address
    if external_root(spec) is not None:
        nroots = resolved.nroots + len(resolved.groups.roots)
        if nroots > 1 or spec.restarts:
            raise UsageError(
                f"--root {spec.root}: it is one root for one formation, and this run needs "
                f"{nroots * (spec.restarts + 1)}"
            )
    for fault in spec.faults(ServerKill):
        if fault.server in external_servers(spec):
            raise UsageError(f"--inject {fault}: the {fault.server} was not started here")
    check_servers_listen(spec)


def _check_external_ranks(resolved: Resolved) -> None:
    """Raise UsageError if the run has external ranks and an AllGather that does not deliver their
    records one by one. Their content is not known beforehand, so it must be possible to tell them
    apart on arrival.
    """
    spec = resolved.spec
    if not spec.external_ranks:
        return
    for gather in reversed(resolved.plan.gathers):
        schedule = gather.schedule
        if schedule.flow != "lockstep" or schedule.peers(spec.nranks):
            raise UsageError(
                "--external-ranks: an external rank's record is not known before it arrives, and "
                f"{schedule.name} does not bring records one by one: use --allgather ring or "
                "another in lockstep"
            )


def _check_store_barriers(spec: Spec) -> None:
    """Raise UsageError if the store barriers of `new_group` would take too many requests."""
    if spec.group_barrier == "off" or spec.group_callers == "members":
        return
    groups = sum(kind.count for kind in spec.groups)
    if (requests := BARRIER_REQUESTS * spec.nranks * groups) > MAX_BARRIER_REQUESTS:
        raise UsageError(
            f"--group-barrier: {spec.nranks:,} ranks in the barriers of {groups:,} groups make "
            f"{requests:,} store requests, and a run takes {MAX_BARRIER_REQUESTS:,}: emucoll "
            "project takes the same options, or give --group-callers members"
        )


def check_group_options(resolved: Resolved) -> None:
    """Raise UsageError if the process groups cannot be created as the options say."""
    spec, plan = resolved.spec, resolved.plan
    if not spec.groups:
        return
    # A schedule with peers sends to ranks other than its two ring neighbours.
    non_rings = [gather for gather in plan.gathers if gather.schedule.peers(spec.nranks)]
    if non_rings or not plan.gathers:
        name = non_rings[0].schedule.name if non_rings else "nothing"
        raise UsageError(
            f"--groups: every group runs the AllGathers of all ranks, and {name} is "
            f"no ring: {'choose another --allgather' if spec.plan is None else 'take another plan'}"
        )
    if resolved.groups.formation is None:
        book = plan.address_book(plan.p2p)
        if book is None:
            raise UsageError(
                f"--group-init {spec.group_init}: ranks find each other by the addresses that an "
                f"AllGather has brought, and records of {spec.record_bytes} bytes hold none: use "
                "--record-bytes 28, or a --plan"
            )
        gather_index, _ = book
        gather = plan.gathers[gather_index]
        if gather.rounds(spec.nranks, spec.steps) < gather.schedule.rounds(spec.nranks):
            raise UsageError(
                f"--group-init {spec.group_init}: after {spec.steps} steps ranks do not know "
                "each other's addresses: leave --steps out, or use --group-init new_group"
            )


def _check_root_count(resolved: Resolved) -> None:
    """Raise UsageError if several roots are asked for and the formation cannot use them."""
    spec, formation = resolved.spec, resolved.plan.formation
    if spec.roots is None or formation.ranks_per_root:
        return
    its_server = "one root" if formation.server == "root" else f"no root, but a {formation.server}"
    multiroot_names = [other.name for other in FORMATIONS.values() if other.ranks_per_root]
    alternative = (
        f"--formation {' or '.join(multiroot_names)}"
        if spec.plan is None
        else f"a plan with {MULTIROOT}"
    )
    raise UsageError(
        f"--roots {spec.roots}: formation {resolved.formation_name} has {its_server}; leave "
        f"--roots out, or use {alternative}"
    )


def check_killed_workers(spec: Spec, workers: int) -> None:
    """Raise UsageError if a fault is injected into a worker that the run will not have."""
    for fault in spec.faults(WorkerKill):
        if fault.worker >= workers:
            raise UsageError(f"--inject {fault}: expected 0 to {workers - 1}")
