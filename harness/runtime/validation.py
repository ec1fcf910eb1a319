"""Rejects runs that are impossible on any machine: options that contradict each other, and things
that a plan, a formation or a server cannot do. Each check raises a UsageError that says what to
change.
"""

from emucoll.collectives import ALLGATHERS, CoroutineAllGather
from emucoll.collectives.schedule import Schedule
from emucoll.collectives.validation import mistakes
from emucoll.errors import ErrorCode, UsageError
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
from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.harness.spec.faults import ServerKill, WorkerKill
from emucoll.harness.spec.resolved import Resolved
from emucoll.harness.spec.run import Spec
from emucoll.loading import describe_failure
from emucoll.plans.gloo import REQUESTS_PER_MEMBER
from emucoll.plans.nccl import MULTIROOT
from emucoll.plans.new_group import BARRIER_REQUESTS
from emucoll.plans.steps import RING
from emucoll.source_files import is_users_file

MAX_STORE_REQUESTS = 20_000_000
"""So many requests take about ten minutes, over sockets as in virtual time."""


def validate_run(resolved: Resolved, with_dry_runs: bool = True) -> None:
    """Raise UsageError for a run that is impossible on any machine, for example because options
    contradict each other, there is nothing to corrupt, or libnccl is missing. With
    `with_dry_runs`, also raise AlgorithmError for an AllGather whose coroutine is wrong.
    """
    _check_user_algorithms(resolved)
    RankFaults(resolved.spec, resolved.plan)  # raises for a fault that could never happen
    check_root_count(resolved)
    check_group_options(resolved)
    _check_store_barriers(resolved.spec)
    _check_gloo_requests(resolved)
    _check_server_options(resolved)
    _check_external_servers(resolved)
    _check_external_ranks(resolved)
    _check_addresses_arrive(resolved)
    if with_dry_runs:  # they come last, since they may take a while
        resolved.plan.scripts(resolved.spec.nranks)


def _check_addresses_arrive(resolved: Resolved) -> None:
    """Raise UsageError if `--steps` cuts short the AllGather from which a coroutine has its peers'
    addresses.
    """
    spec, plan = resolved.spec, resolved.plan
    book = plan.address_book(RING)
    if book is None or plan.has_lookup or spec.steps is None:
        return
    source = plan.gathers[book[0]]
    for gather in plan.gathers:
        if gather.is_coroutine and spec.steps < source.rounds(spec.nranks, None) and source.limited:
            raise UsageError(
                f"--steps {spec.steps}: {gather.schedule.name} needs all addresses that "
                f"{source.phase} gathers. Leave --steps out, or give that step limited=False."
            )


def _check_user_algorithms(resolved: Resolved) -> None:
    """Raise UsageError if an AllGather schedule that a user wrote is wrong for this number of
    ranks, or if a step of local (CPU) work in the plan has no valid number of iterations.
    """
    plan, job_size = resolved.plan, resolved.extent  # the size in ranks, hosts and channels
    for gather in plan.gathers:
        schedule = gather.schedule
        if isinstance(schedule, CoroutineAllGather) or schedule in ALLGATHERS.values():
            continue
        is_cut_short = gather.limited and resolved.spec.steps is not None
        try:
            found = mistakes(schedule, job_size.nranks, gather.record_bytes, is_cut_short)
            mistake = next(found, None)
        except Exception as error:  # the user's code may raise anything
            raise _wrong_schedule(schedule, describe_failure("its formulas", error)) from error
        if mistake is not None:
            raise _wrong_schedule(schedule, mistake)
    for local in plan.locals:
        try:
            iterations = local.work.total_iterations(job_size)
        except Exception as error:
            raise UsageError(
                f"local work {local.work.name}: {describe_failure('iterations', error)}"
            ) from error
        if not isinstance(iterations, int) or iterations < 0:
            raise UsageError(
                f"local work {local.work.name}: iterations are {iterations!r}: expected a whole "
                "number"
            )


def _wrong_schedule(schedule: Schedule, mistake: str) -> UsageError:
    """Return the error for a mistake, with the line at which the user defines the steps."""
    text = f"AllGather {schedule.name}: {mistake}"
    code = getattr(schedule.exchanges, "__code__", None)
    if code is not None and is_users_file(code.co_filename):
        text += f"\nLook at {short_path(code.co_filename)}:{code.co_firstlineno}."
    return UsageError(text, error_code=ErrorCode.WRONG_ALGORITHM)


def _check_server_options(resolved: Resolved) -> None:
    """Raise UsageError if `--root`, `--store` or `--inject` is about a server that the run does not
    have, or if the real server that they ask for (NCCL's root, PyTorch's store) cannot be used.
    """
    spec, servers = resolved.spec, resolved.servers  # "root", "store" or both, as the run needs
    formation_server = resolved.plan.formation.server
    formation = f"formation {resolved.formation_name}"
    if spec.root != "builtin" and "root" not in servers:
        raise UsageError(
            f"--root {spec.root}: {formation} uses a {formation_server}, and has no root",
            error_code=ErrorCode.UNSUPPORTED_OPTION,
        )
    for flag, server in (("--root", spec.root), ("--store", spec.store)):
        if (server == "torch" or server.startswith("libnccl")) and spec.ip == "6":
            role = flag.removeprefix("--")
            raise UsageError(
                f"{flag} {server}: the real {role} listens on an IPv4 address. Leave --ip 6 out."
            )
    if spec.store != "builtin" and "store" not in servers:
        raise UsageError(
            f"--store {spec.store}: {formation} uses a root, and has no store",
            error_code=ErrorCode.UNSUPPORTED_OPTION,
        )
    if spec.store == "torch":
        require_torch()
    if spec.root.startswith("libnccl"):
        _, _, library_path = spec.root.partition(":")  # `libnccl` or `libnccl:PATH`
        find_library(library_path or None)  # raises if it is not found
    for fault in spec.faults(ServerKill):
        if fault.server not in servers:
            raise UsageError(
                f"--inject {fault}: {formation} has no {fault.server}",
                error_code=ErrorCode.UNSUPPORTED_OPTION,
            )


def _check_external_servers(resolved: Resolved) -> None:
    """Raise UsageError if a root or store that runs already, and was given as HOST:PORT, cannot
    serve the run, or if an injected fault would have to kill it.
    """
    spec = resolved.spec
    external_store(spec)  # raises for an invalid address
    if external_root(spec) is not None:
        # A root bootstraps only one communicator, once. Process groups and restarts need more.
        nroots = resolved.nroots + len(resolved.groups.roots)
        if nroots > 1 or spec.restarts:
            raise UsageError(
                f"--root {spec.root}: a root that is already running forms only one ring, but this "
                f"run needs {nroots * (spec.restarts + 1)} roots"
            )
    for fault in spec.faults(ServerKill):
        if fault.server in external_servers(spec):
            raise UsageError(
                f"--inject {fault}: emucoll cannot kill a {fault.server} that it did not start"
            )
    check_servers_listen(spec)


def _check_external_ranks(resolved: Resolved) -> None:
    """Raise UsageError if the run has external ranks, which other programs run, and an AllGather
    that is not a ring. The content of their records is not known beforehand, and only the drivers
    of rings can learn it on arrival.
    """
    spec = resolved.spec
    if not spec.external_ranks:
        return
    for gather in reversed(resolved.plan.gathers):
        if gather.has_peers(spec.nranks):
            raise UsageError(
                "--external-ranks needs an AllGather in which ranks talk only to their neighbours "
                f"in the ring. {gather.schedule.name} connects to other ranks too. Use "
                "--allgather ring, or whichever ring the external ranks run."
            )


def _check_store_barriers(spec: Spec) -> None:
    """Raise UsageError if the store barriers of `new_group` would take too many requests."""
    # The requests grow with ranks × groups only if every rank takes part in each group's barrier.
    if spec.group_barrier == "off" or spec.group_callers == "members":
        return
    groups = sum(group_kind.count for group_kind in spec.groups)
    if (requests := BARRIER_REQUESTS * spec.nranks * groups) > MAX_STORE_REQUESTS:
        raise UsageError(
            f"--group-barrier: the barriers of {groups:,} groups with {spec.nranks:,} ranks would "
            f"make {requests:,} store requests, but a run is limited to {MAX_STORE_REQUESTS:,}. "
            "Use `emucoll project` with the same options, or add --group-callers members."
        )


def _check_gloo_requests(resolved: Resolved) -> None:
    """Raise UsageError if the members of gloo groups would make too many requests."""
    kinds = resolved.groups.gloo_kinds
    requests = resolved.spec.nranks * sum(1 + REQUESTS_PER_MEMBER * kind.size for kind in kinds)
    if requests > MAX_STORE_REQUESTS:
        raise UsageError(
            f"--groups: gloo groups of up to {max(kind.size for kind in kinds):,} ranks would make "
            f"{requests:,} store requests, but a run is limited to {MAX_STORE_REQUESTS:,}. Use "
            "`emucoll project` with the same options, or add gloo=0 to the layout."
        )


def check_group_options(resolved: Resolved) -> None:
    """Raise UsageError if the process groups cannot be created as the options say: they need ring
    AllGathers and, if they are split from the parent communicator, all ranks' addresses.
    """
    spec, plan = resolved.spec, resolved.plan
    if not spec.groups:
        return
    non_rings = [gather for gather in plan.gathers if gather.has_peers(spec.nranks)]
    if non_rings or not plan.gathers:
        name = non_rings[0].schedule.name if non_rings else "none"
        raise UsageError(
            "--groups needs ring AllGathers, because every group runs the same AllGathers as the "
            f"communicator of all ranks. This run has {name}. Choose another --allgather or --plan."
        )
    # A split has no bootstrap of its own. Its ranks connect to the point-to-point listeners whose
    # addresses one of the parent's AllGathers has gathered, so that one must run to its end.
    are_split = resolved.groups.formation is None
    if are_split:
        address_source = plan.address_book(listener=plan.p2p)
        if address_source is None:
            raise UsageError(
                f"--group-init {spec.group_init} needs an AllGather that distributes the ranks' "
                f"addresses, but records of {spec.record_bytes} bytes hold no address. Use "
                "--record-bytes 28, or a --plan."
            )
        gather_index, _ = address_source
        gather = plan.gathers[gather_index]
        if gather.rounds(spec.nranks, spec.steps) < gather.schedule.rounds(spec.nranks):
            raise UsageError(
                f"--group-init {spec.group_init}: after only {spec.steps} steps, the ranks do not "
                "know each other's addresses. Leave --steps out, or use --group-init new_group."
            )


def check_root_count(resolved: Resolved) -> None:
    """Raise UsageError if `--roots` is given and the ring formation (bootstrap) cannot use several
    roots.
    """
    spec, formation = resolved.spec, resolved.plan.formation
    # Only a formation with several roots has `ranks_per_root`; for all others it is 0.
    if spec.roots is None or formation.ranks_per_root:
        return
    its_server = (
        "only one root" if formation.server == "root" else f"a {formation.server} and no root"
    )
    multiroot_names = [other.name for other in FORMATIONS.values() if other.ranks_per_root]
    alternative = (
        f"--formation {' or '.join(multiroot_names)}"
        if resolved.workload.supports("formation")
        else f"a plan with {MULTIROOT}"
    )
    raise UsageError(
        f"--roots {spec.roots}: formation {resolved.formation_name} has {its_server}. Leave "
        f"--roots out, or use {alternative}."
    )


def check_killed_workers(spec: Spec, workers: int) -> None:
    """Raise UsageError if a fault is injected into a worker that the run will not have."""
    for fault in spec.faults(WorkerKill):
        if fault.worker >= workers:
            raise UsageError(f"--inject {fault}: expected a worker from 0 to {workers - 1}")
