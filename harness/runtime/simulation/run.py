"""Runs a spec in virtual time: rejects options that a simulation does not support, and returns a
result whose numbers are all marked as simulated.
"""

import time
from collections.abc import Callable, Iterator

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.exit_codes import INTERRUPTED
from emucoll.harness.formatting import format_duration
from emucoll.harness.report.progress import Progress
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.saving import lock_directory
from emucoll.harness.results.schema import (
    Memory,
    RunResult,
    RunWarning,
    Simulation,
    StoreContent,
    WorkByRole,
)
from emucoll.harness.results.storage import prepare_directory
from emucoll.harness.runtime.failure.accept_queues import add_full_queues, blame_full_queue
from emucoll.harness.runtime.outcome import Placement
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.runtime.processes.skip_cleanup import abandon_on_interrupt, pause_gc
from emucoll.harness.runtime.processes.usage import cpu_s, peak_rss_bytes
from emucoll.harness.runtime.result.assemble import EngineMeasurements
from emucoll.harness.runtime.result.finish import finish_run
from emucoll.harness.runtime.simulation.limits import name_retry_settings
from emucoll.harness.runtime.simulation.ordered_run import MAX_RANKS, OrderedRun
from emucoll.harness.runtime.simulation.progress import SimulatedProgress
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.runtime.simulation.strategy import is_vectorized
from emucoll.harness.runtime.state_machine import LimitReached
from emucoll.harness.runtime.validation import validate_run
from emucoll.harness.spec.calibrated import with_calibrated_phases
from emucoll.harness.spec.faults import LinkFault
from emucoll.harness.spec.profiles.clusters import (
    CLUSTER_REVISION,
    Setting,
    find_cluster,
    sequential_hosts,
)
from emucoll.harness.spec.profiles.loader import bundled_names
from emucoll.harness.spec.resolved import Resolved, resolve
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.workloads import workload_of

MIN_BYTES_PER_RANK = 2048
"""Less than any simulated rank needs: its task and its state take more before it has started."""
_SCAN_OF_WAITER_S = 22e-9
"""PyTorch 2.13's store took 0.74 s more when 8,192 clients were woken and closed one by one."""
_NOTABLE_SHARE = 0.1
"""A smaller share of a run's time is well within the model's other errors."""


def check_virtual_options(spec: Spec) -> None:
    """Raise UsageError if the spec has options that are impossible in virtual time."""
    if spec.cluster is None:
        raise UsageError(
            "--world virtual needs --cluster. Give a cluster file, or one of "
            f"{', '.join(bundled_names('clusters'))}."
        )
    if spec.barriers and not 2 <= spec.nranks <= MAX_RANKS:
        raise UsageError(f"--barriers needs a job of 2 to {MAX_RANKS} ranks.")
    if spec.barriers and spec.inject:
        raise UsageError("--barriers cannot be combined with --inject.")
    if spec.barriers and not workload_of(spec).has_users_calls:
        raise UsageError("--barriers needs --program, or a --formation of your own.")
    # Imported here, since it needs click, which the workers of a projection do without.
    from emucoll.harness.spec.options.run import flags_needing_world

    # The flags that only a run over real TCP ("loopback") supports.
    flags = flags_needing_world(spec, "loopback")
    for fault in spec.inject:
        if "virtual" not in fault.worlds:
            flags.append(f"--inject {fault}")
    if flags:
        raise UsageError(
            f"{flags[0]} needs real processes and sockets, so it cannot be used with "
            "--world virtual."
        )


def run(spec: Spec, progress: Progress | None = None) -> RunResult:
    """Run the spec on its simulated cluster and return the result. Raises UsageError if the run is
    impossible; every other failure is described in the result.
    """
    return _simulate_without_gc(*prepare(spec), progress)


def prepare(spec: Spec) -> tuple[Resolved, Setting]:
    """Return what is simulated, and on which cluster. Raises UsageError if that is impossible."""
    check_virtual_options(spec)
    assert spec.cluster is not None
    cluster = find_cluster(spec.cluster, spec.nranks)
    _check_memory(spec.nranks)  # before anything is built for so many ranks; again with records
    resolved = resolve(spec)
    validate_run(resolved)
    setting = cluster.setting(sequential_hosts(spec.nranks, spec.ranks_per_host))
    # An AllGather that is simulated event by event holds one copy of every record.
    by_events = (
        gather for gather in resolved.plan.gathers if not is_vectorized(spec, setting, gather)
    )
    largest_record = max((gather.record_bytes for gather in by_events), default=0)
    _check_memory(spec.nranks, record_bytes=largest_record)
    return with_calibrated_phases(resolved, setting.init_s), setting


def _check_memory(nranks: int, record_bytes: int = 0) -> None:
    """Raise UsageError if so many simulated ranks cannot fit into this machine's memory."""
    memory_bytes = read_environment(LOOP).memory_bytes
    needed_bytes = nranks * (MIN_BYTES_PER_RANK + record_bytes)
    if memory_bytes is not None and needed_bytes > memory_bytes:
        raise UsageError(
            f"simulating {nranks:,} ranks needs more than {needed_bytes / 2**30:.1f} GiB of "
            f"memory, but this machine has {memory_bytes / 2**30:.1f} GiB\nUse fewer ranks or "
            "smaller records, or use `emucoll project`, which needs less memory."
        )


def run_on_cluster(
    resolved: Resolved,
    setting: Setting,
    progress: Progress | None = None,
    on_success: Callable[[VirtualRun, RunResult], None] | None = None,
) -> RunResult:
    """Run a resolved spec on a given cluster, as a part of a larger command. Raises UsageError if
    its folder cannot be written to, and KeyboardInterrupt if the run was interrupted, so that the
    larger command ends, too. `on_success` may take from the simulator what the result lacks.
    """
    result = _simulate_without_gc(resolved, setting, progress, on_success)
    if result.exit_code == INTERRUPTED:
        raise KeyboardInterrupt
    return result


def _simulate_without_gc(
    resolved: Resolved,
    setting: Setting,
    progress: Progress | None,
    on_success: Callable[[VirtualRun, RunResult], None] | None = None,
) -> RunResult:
    """Simulate with the garbage collector off.

    This is a function of its own so that the simulation's objects, which are local to `_simulate`,
    are released before the collector is on again and would search them.
    """
    with pause_gc():
        return _simulate(resolved, setting, progress, on_success)


def _simulate(
    resolved: Resolved,
    setting: Setting,
    progress: Progress | None,
    on_success: Callable[[VirtualRun, RunResult], None] | None,
) -> RunResult:
    """Lock and empty the folder of the result, run the simulation, and return its result."""
    with lock_directory(resolved.spec.out):
        if resolved.spec.out is not None:
            prepare_directory(resolved.spec.out)
        simulator = (OrderedRun if resolved.spec.barriers else VirtualRun)(resolved, setting)
        if progress is not None:
            if progress.is_watched:
                SimulatedProgress(simulator, progress)  # attaches itself to the simulator
            simulator.on_output = progress.show_output
        with abandon_on_interrupt(simulator):
            result = _run_and_collect(simulator)
        if result.ok and on_success is not None:
            on_success(simulator, result)
        return result


def _warn_of_closes(simulator: VirtualRun) -> Iterator[RunWarning]:
    """Warn if the real store would lose much time to clients that leave while others wait."""
    if simulator.store is None:
        return
    seconds = simulator.store.state.waiters_at_closes * _SCAN_OF_WAITER_S
    if seconds > _NOTABLE_SHARE * simulator.loop.time():
        yield RunWarning(
            code="store-closes",
            text=f"PyTorch's store would need about {format_duration(seconds)} more than was "
            "simulated. Whenever a client that has waited closes its connection, that store goes "
            "through every key for which another client still waits.",
        )


def _run_and_collect(simulator: VirtualRun) -> RunResult:
    """Run the simulation, and return its result together with what it cost this machine."""
    start_s, cpu_before_s = time.monotonic(), cpu_s()
    simulator.run()
    return collect_result(simulator, time.monotonic() - start_s, cpu_s() - cpu_before_s)


def collect_result(simulator: VirtualRun, seconds: float, own_cpu_s: float) -> RunResult:
    """Return the result of a simulation that has ended, and has taken these times here."""
    resolved, spec, outcome = simulator.resolved, simulator.spec, simulator.outcome
    simulation = Simulation(
        seconds=seconds,
        cpu_s=own_cpu_s,
        peak_rss_bytes=peak_rss_bytes(),
        events=simulator.loop.events,
        cluster_revision=CLUSTER_REVISION,
    )
    # A simulation has no controller process and no real sockets.
    measured = EngineMeasurements(
        environment=msgspec.structs.replace(read_environment("virtual"), loop="virtual"),
        controller_cpu_s=0.0,
        kernel_socket_bytes=None,
        warnings=list(_warn_of_closes(simulator)),
        charges=simulator.charges,
    )

    return finish_run(
        resolved,
        Placement(shares=(range(spec.nranks),), window=None),  # as if one worker ran all ranks
        outcome,
        measured,
        lambda result: _mark_as_simulated(result, simulator, simulation),
    )


def _warn_of_late_faults(spec: Spec, result: RunResult) -> list[RunWarning]:
    """Return a warning for each injected fault that was to happen after the end of the run."""
    if (total_s := result.total_s) is None:
        return []
    struck = {event.fault for event in result.recovery.faults} if result.recovery else set()
    warnings = []
    for fault in spec.inject:
        # Not every fault has a time at which it strikes.
        at_s = fault.cut_from_s if isinstance(fault, LinkFault) else getattr(fault, "at_s", None)
        if at_s is not None and at_s >= total_s and str(fault) not in struck:
            text = f"--inject {fault} had no effect, because the run ended after {total_s:g} s."
            warnings.append(RunWarning(code="fault-too-late", text=text))
    return warnings


def describe_store(simulator: VirtualRun) -> StoreContent | None:
    """Return what the user's program or formation has left in the store."""
    if simulator.store is None or not workload_of(simulator.spec).has_users_calls:
        return None
    keys, keys_hash, values_hash = simulator.store.state.content_hashes()
    return StoreContent(keys=keys, keys_hash=keys_hash, values_hash=values_hash)


def _mark_as_simulated(result: RunResult, simulator: VirtualRun, simulation: Simulation) -> None:
    """Mark every number of the result as simulated, and remove what describes this process instead
    of the modelled cluster.
    """
    spec = simulator.spec
    result.simulation = simulation
    in_rounds = (
        "The steps were computed for all ranks at once (vectorized), so no block was sent or "
        "verified."
    )
    as_ranges = (
        "The messages carried ranges of blocks instead of bytes. emucoll checked that each rank "
        "sent only blocks that it had, and ended with all blocks."
    )
    notes = {
        gather.phase: as_ranges if gather.is_coroutine else in_rounds
        for gather in simulator.plan.gathers
        if is_vectorized(spec, simulator.setting, gather)
    }
    result.kind = "simulated"
    result.trace_hash = None if simulator.setting.times_only else simulator.digest()
    result.store_content = describe_store(simulator)
    if isinstance(simulator, OrderedRun) and result.ok:
        result.order = simulator.order()
    result.workers, result.saturated, result.memory = None, None, Memory()
    result.phases = [
        msgspec.structs.replace(phase, kind="simulated", cpu_s=None)
        for phase in result.phases
        if phase.name != "loop"  # the CPU time of this process's event loop
    ]
    # Reads and writes count real system calls. `wrong=None` means that nothing was verified.
    result.allgathers = [
        msgspec.structs.replace(
            gather, wrong=None, note=notes[gather.phase], reads=None, writes=None
        )
        if gather.phase in notes
        else msgspec.structs.replace(gather, reads=None, writes=None)
        for gather in result.allgathers
    ]
    are_groups_unverified = all(group.wrong is None for group in result.groups)
    if are_groups_unverified and all(gather.wrong is None for gather in result.allgathers):
        result.wrong = None
    about_this_machine = ("saturated-both-ways", "not-latency-bound")
    warnings = [warning for warning in result.warnings if warning.code not in about_this_machine]
    result.warnings = [*warnings, *_warn_of_late_faults(spec, result)]
    add_full_queues(result, simulator.full_queues())
    if not isinstance(simulator.outcome.failure, LimitReached):
        blame_full_queue(result)
        name_retry_settings(result, simulator)
    work = result.work
    result.work = WorkByRole(ranks=work.ranks, root=work.root, store=work.store)  # no controller
