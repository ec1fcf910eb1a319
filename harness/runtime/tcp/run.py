"""A run over real sockets, on this machine or on several hosts: its controller, what the user sees
meanwhile, and its result.
"""

import asyncio
import os
import signal
import time
from collections import Counter
from collections.abc import Callable

import msgspec

from emucoll.harness.report.live.board import current_board
from emucoll.harness.report.progress import Progress
from emucoll.harness.results.environment import Environment, read_environment
from emucoll.harness.results.schema import RunResult, RunWarning
from emucoll.harness.results.stacks import Stacks
from emucoll.harness.results.storage import (
    Pids,
    Rendezvous,
    prepare_directory,
    remove_rendezvous,
    save_pids,
    save_rendezvous,
)
from emucoll.harness.runtime.failure.deadlock import join_stacks
from emucoll.harness.runtime.outcome import Outcome, Placement
from emucoll.harness.runtime.preflight.choose_layout import Layout
from emucoll.harness.runtime.preflight.machine import Machine
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.runtime.processes.site import Site
from emucoll.harness.runtime.processes.usage import cpu_s
from emucoll.harness.runtime.ranks.progress import StageTimeLeft, formed_share, share_with_groups
from emucoll.harness.runtime.ranks.stack_dump import Answer, offer_stacks
from emucoll.harness.runtime.result.assemble import EngineMeasurements
from emucoll.harness.runtime.result.finish import finish_run
from emucoll.harness.runtime.state_machine import Stage
from emucoll.harness.runtime.tcp.controller import Controller
from emucoll.harness.runtime.tcp.kernel_memory import KernelMemory
from emucoll.harness.runtime.tcp.layout import (
    can_keep_store_open,
    deadline_warning,
)
from emucoll.harness.runtime.tcp.local_work import is_charged, measure_charges
from emucoll.harness.spec.resolved import Resolved


class RealRun:
    """One run whose folder is locked."""

    def __init__(
        self,
        resolved: Resolved,
        progress: Progress,
        on_pids: Callable[[dict[str, int]], None] = lambda _: None,
    ) -> None:
        """`on_pids` receives the process ids before any rank starts."""
        self.environment = read_environment(LOOP)
        self.warnings: list[RunWarning] = []
        self._resolved, self._progress, self._on_pids = resolved, progress, on_pids
        self._charges: dict[str, float] = {}
        self._controller: Controller
        self._measured: EngineMeasurements

    def warn_of_deadline(self, layout: Layout) -> None:
        """Tell the user at once if the run is expected to outlast its deadline."""
        if (too_long := deadline_warning(self._resolved.spec, layout)) is not None:
            self._progress.note(f"WARNING {too_long.code}: {too_long.text}")
            self.warnings.append(too_long)

    def charge_local_work(self) -> None:
        """Time one rank's local work, if it is too much for every rank to do."""
        if is_charged(self._resolved):
            self._progress.note("timing one rank's local work, which all ranks are charged")
        self._charges = measure_charges(self._resolved)

    async def control(
        self, placement: Placement, machine: Machine, site: Site | None = None
    ) -> Outcome:
        """Empty the run's folder, and run the ranks on `site` or on this machine. `machine` is that
        of the servers.
        """
        resolved, kernel, cpu_before_s = self._resolved, KernelMemory(), cpu_s()
        if resolved.spec.out is not None:
            prepare_directory(resolved.spec.out)
        keep_store = can_keep_store_open(resolved, machine)
        if resolved.plan.front is not None and not keep_store:
            text = (
                f"ranks close their connection to the store once formed, which PyTorch keeps: the "
                f"store cannot hold {resolved.spec.nranks} of them with {machine.nofile_hard} "
                "descriptors"
            )
            self.warnings.append(RunWarning(code="store-not-kept", text=text))
        watch = _RunObserver(resolved, placement, self._progress, kernel, self._on_pids)
        self._controller = Controller(
            resolved,
            placement,
            watch.update,
            watch.report_pids,
            watch.report_rendezvous,
            self._charges,
            keep_store,
        )
        outcome = await _control(self._controller, site)
        kernel.sample()
        self._measured = EngineMeasurements(
            environment=_with_loop(self.environment, outcome),
            controller_cpu_s=cpu_s() - cpu_before_s,
            kernel_socket_bytes=kernel.peak_bytes if site is None else None,
            warnings=self.warnings,
            charges=self._charges,
        )
        return outcome

    def finish(self, adapt: Callable[[RunResult], None]) -> RunResult:
        """Return the result after `control`, changed by `adapt`, and save it if the spec names a
        folder.
        """
        controller = self._controller
        if controller.spec.out is not None:
            remove_rendezvous(controller.spec.out)
        result = finish_run(
            self._resolved, controller.placement, controller.outcome, self._measured, adapt
        )
        if controller.interrupted_late and self._progress.expects_more_runs:
            # This run is complete, but the command that it is a part of is not, and has to end.
            signal.raise_signal(signal.SIGINT)
        return result


async def _control(controller: Controller, site: Site | None) -> Outcome:
    """Let the controller run, and answer inquiries for the ranks' stacks meanwhile."""
    loop, outcome = asyncio.get_running_loop(), controller.outcome

    def collect(answer: Answer) -> None:
        if controller.lifecycle.stage in (Stage.FORMING, Stage.RECORDS, Stage.GATHERING):
            controller.stack_poll.start(lambda: answer(join_stacks(outcome.stacks, outcome.pids)))
        else:
            answer(Stacks())

    with offer_stacks(lambda answer: loop.call_soon_threadsafe(collect, answer)):
        return await controller.run(site)


def _with_loop(environment: Environment, outcome: Outcome) -> Environment:
    """Return the environment with the event loop that the workers used."""
    return (
        environment
        if outcome.loop is None
        else msgspec.structs.replace(environment, loop=outcome.loop)
    )


PAUSE_S_PER_WORKER = 2e-4
"""The least seconds between two updates of the progress, for each worker: an update reads the
reports of all.
"""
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
        placement: Placement,
        progress: Progress,
        kernel: KernelMemory,
        on_pids: Callable[[dict[str, int]], None],
    ) -> None:
        self._spec = resolved.spec
        self._forms_together = not resolved.plan.formation.windowable
        self._on_pids = on_pids
        self._workers = len(placement.shares)
        self._progress = progress
        self._kernel = kernel
        self._stage: Stage | None = None
        self._advance = StageTimeLeft()
        self._sampled = self._updated = 0.0
        if (board := current_board()) is not None:
            board.begin_run(f"{self._spec.nranks:,} ranks, {self._spec.label}", is_simulated=False)

    def report_pids(self, pids: dict[str, int]) -> None:
        """Report the process ids on stderr and in the output folder."""
        if self._spec.launch is not None:
            pids = {"controller": os.getpid()}  # the others' ids mean other processes on this host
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
        if stage is self._stage and now - self._updated < PAUSE_S_PER_WORKER * self._workers:
            return
        self._updated = now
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
                sum(each.share for each in reports) / self._workers,
                sum(each.gathered for each in reports),
                self._spec.nranks,
                bool(self._spec.groups),
            )
        left_s = self._advance.left_s(stage, share, now)
        self._progress.update(phases, self._spec.nranks, stage.value, share, left_s)
