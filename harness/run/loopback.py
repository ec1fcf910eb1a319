"""Carries out a spec over real TCP on this machine: preflight, controller, result or diagnosis,
storage.
"""

import asyncio
import os
import signal
import time
from collections import Counter
from collections.abc import Callable

import msgspec

from emucoll.harness.board import current_board
from emucoll.harness.control.controller import Controller, Outcome
from emucoll.harness.control.lifecycle import Stage
from emucoll.harness.control.loops import LOOP
from emucoll.harness.preflight.arithmetic import Layout
from emucoll.harness.preflight.machine import Machine, read_machine
from emucoll.harness.progress import Progress
from emucoll.harness.results.environment import Environment, read_environment
from emucoll.harness.results.keeping import lock_directory
from emucoll.harness.results.schema import RunResult, RunWarning
from emucoll.harness.results.storage import (
    Pids,
    Rendezvous,
    prepare_directory,
    remove_rendezvous,
    save_pids,
    save_rendezvous,
)
from emucoll.harness.run.advance import StageTimeLeft, formed_share, share_with_groups
from emucoll.harness.run.assemble import EngineMeasurements
from emucoll.harness.run.deadlock import join_stacks
from emucoll.harness.run.ending import finish_run
from emucoll.harness.run.inquiry import Answer, offer_stacks
from emucoll.harness.run.kernel import KernelMemory
from emucoll.harness.run.layout import (
    can_keep_store_open,
    deadline_warning,
    lay_out_or_refuse,
    place_ranks,
)
from emucoll.harness.run.local import is_charged, measure_charges
from emucoll.harness.run.queues import add_full_queues, find_full_queue, listen_overflows
from emucoll.harness.spec.resolved import Resolved, resolve
from emucoll.harness.spec.spec import Spec
from emucoll.harness.stuck import Stacks
from emucoll.harness.usage import cpu_s


def run(
    spec: Spec, progress: Progress, on_pids: Callable[[dict[str, int]], None] = lambda _: None
) -> RunResult:
    """Run the spec and return its result. `on_pids` receives the process ids by name before any
    rank starts.

    Raises UsageError (PreflightRefused among them) if the run is impossible; every other failure is
    described in the result.
    """
    machine, resolved = read_machine(), resolve(spec)
    layout = lay_out_or_refuse(resolved, machine)
    with lock_directory(spec.out):
        return _run(resolved, machine, layout, progress, on_pids)


def _run(
    resolved: Resolved,
    machine: Machine,
    layout: Layout,
    progress: Progress,
    on_pids: Callable[[dict[str, int]], None],
) -> RunResult:
    """Run a spec that fits this machine and whose folder is locked."""
    spec = resolved.spec
    if spec.out is not None:
        prepare_directory(spec.out)
    environment = read_environment(LOOP)
    warnings = [
        RunWarning(code=limit.name, text=f"{limit.because}; {limit.remedy}")
        for limit in layout.warnings
    ]
    too_long = deadline_warning(spec, layout)
    if too_long is not None:
        progress.note(f"WARNING {too_long.code}: {too_long.text}")
        warnings.append(too_long)
    placement = place_ranks(layout)
    if is_charged(resolved):
        progress.note("timing one rank's local work, which all ranks are charged")
    charged = measure_charges(resolved)
    kernel = KernelMemory()
    before, overflows_before = cpu_s(), listen_overflows()
    watch = _RunObserver(resolved, layout, progress, kernel, on_pids)
    keep_store = can_keep_store_open(resolved, machine)
    if resolved.plan.front is not None and not keep_store:
        text = (
            f"ranks close their connection to the store once formed, which PyTorch keeps: the "
            f"store cannot hold {spec.nranks} of them with {machine.nofile_hard} descriptors"
        )
        warnings.append(RunWarning(code="store-not-kept", text=text))
    controller = Controller(
        resolved,
        placement,
        watch.update,
        watch.report_pids,
        watch.report_rendezvous,
        charged,
        keep_store,
    )
    outcome = asyncio.run(_control(controller))
    kernel.sample()
    measured = EngineMeasurements(
        environment=_with_loop(environment, outcome),
        controller_cpu_s=cpu_s() - before,
        kernel_socket_bytes=kernel.peak_bytes,
        warnings=warnings,
        charges=charged,
    )
    if spec.out is not None:
        remove_rendezvous(spec.out)
    full = find_full_queue(layout, overflows_before, listen_overflows())
    result = finish_run(
        resolved, placement, outcome, measured, lambda result: add_full_queues(result, full)
    )
    if controller.interrupted_late and progress.expects_more_runs:
        # This run is complete, but the command that it is a part of is not, and has to end.
        signal.raise_signal(signal.SIGINT)
    return result


async def _control(controller: Controller) -> Outcome:
    """Let the controller run, and answer inquiries for the ranks' stacks meanwhile."""
    loop, outcome = asyncio.get_running_loop(), controller.outcome

    def collect(answer: Answer) -> None:
        if controller.lifecycle.stage in (Stage.FORMING, Stage.RECORDS, Stage.GATHERING):
            controller.stack_poll.start(lambda: answer(join_stacks(outcome.stacks, outcome.pids)))
        else:
            answer(Stacks())

    with offer_stacks(lambda answer: loop.call_soon_threadsafe(collect, answer)):
        return await controller.run()


def _with_loop(environment: Environment, outcome: Outcome) -> Environment:
    """Return the environment with the event loop that the workers used."""
    return (
        environment
        if outcome.loop is None
        else msgspec.structs.replace(environment, loop=outcome.loop)
    )


MAX_EXTERNAL_SHOWN = 16
"""The largest number of external ranks whose environment is printed; rendezvous.json has all of
them.
"""


class _RunObserver:
    """Receives the controller's calls during a run: progress, process ids, and moments to measure
    the kernel's memory.
    """

    def __init__(
        self,
        resolved: Resolved,
        layout: Layout,
        progress: Progress,
        kernel: KernelMemory,
        on_pids: Callable[[dict[str, int]], None],
    ) -> None:
        self._spec = resolved.spec
        self._forms_together = not resolved.plan.formation.windowable
        self._on_pids = on_pids
        self._layout = layout
        self._progress = progress
        self._kernel = kernel
        self._stage: Stage | None = None
        self._advance = StageTimeLeft()
        self._sampled = 0.0
        if (board := current_board()) is not None:
            board.begin_run(f"{self._spec.nranks:,} ranks, {self._spec.label}", is_simulated=False)

    def report_pids(self, pids: dict[str, int]) -> None:
        """Report the process ids on stderr and in the output folder."""
        text = ", ".join(f"{name} {pid}" for name, pid in pids.items())
        self._progress.note(f"process ids: {text}")
        self._on_pids(pids)
        if self._spec.out is not None:
            workers = [pid for name, pid in pids.items() if name.startswith("worker")]
            own = os.getpid()
            save_pids(
                Pids(
                    controller=own,
                    root=pids.get("root"),
                    store=pids.get("store"),
                    workers=workers,
                ),
                self._spec.out,
            )

    def report_rendezvous(self, rendezvous: Rendezvous) -> None:
        """Report on stderr and in the output folder how external ranks can join."""
        where = [f"store {rendezvous.store}"] if rendezvous.store else []
        where += [f"root {root}" for root in rendezvous.roots]
        self._progress.note(
            f"external ranks {', '.join(map(str, rendezvous.external_ranks[:16]))} of "
            f"{rendezvous.nranks} may come: {', '.join(where[:4])}, magic {rendezvous.magic}, "
            f"communicator {rendezvous.comm}"
        )
        for unique_id in rendezvous.unique_ids[:1]:
            self._progress.note(f"unique id {unique_id}")
        for environment in rendezvous.environment[:MAX_EXTERNAL_SHOWN]:
            words = (f"{name}={value}" for name, value in sorted(environment.items()))
            self._progress.note(" ".join(words))
        if self._spec.out is not None:
            save_rendezvous(rendezvous, self._spec.out)

    def update(self, controller: Controller) -> None:
        """Show the progress. The controller calls this after each progress message, and from time
        to time without one.
        """
        now = time.monotonic()
        stage = controller.lifecycle.stage
        if now - self._sampled > 0.5 or stage is not self._stage:
            self._sampled, self._stage = now, stage
            self._kernel.sample()
        if stage in (Stage.DIAGNOSING, Stage.DONE):
            return  # the processes are being stopped; their last reports stay shown
        reports = controller.outcome.progress.values()
        phases: Counter[str] = Counter()
        for report in reports:
            phases.update(report.phases)
        if stage is Stage.FORMING:
            share = formed_share(
                self._spec.nranks,
                phases,
                sum(each.checked_in for each in reports),
                sum(each.formed for each in reports),
                self._forms_together,
            )
        else:
            share = share_with_groups(
                sum(each.share for each in reports) / self._layout.workers,
                sum(each.gathered for each in reports),
                self._spec.nranks,
                bool(self._spec.groups),
            )
        left_s = self._advance.left_s(stage, share, now)
        self._progress.update(phases, self._spec.nranks, stage.value, share, left_s)
