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

from emucoll.harness.formatting import format_count, join_words
from emucoll.harness.report.live.board import current_board
from emucoll.harness.report.model import Line
from emucoll.harness.report.progress import Progress
from emucoll.harness.report.rank_ranges import name_numbers
from emucoll.harness.report.terminal import render_note
from emucoll.harness.results.environment import read_environment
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
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.runtime.processes.site import Site
from emucoll.harness.runtime.processes.usage import cpu_s
from emucoll.harness.runtime.ranks.progress import StageTimeLeft, formed_share, share_with_groups
from emucoll.harness.runtime.ranks.stack_dump import StacksReceiver, offer_stacks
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
from emucoll.machine import Machine
from emucoll.plans.local import compile_all
from emucoll.programs.program import PROGRAM

PROGRESS_PAUSE_S_PER_WORKER = 2e-4
"""The least seconds between two updates of the progress, for each worker: an update reads the
reports of all.
"""
MAX_EXTERNAL_SHOWN = 16
"""The largest number of external ranks whose environment is printed; rendezvous.json has all of
them.
"""
KERNEL_SAMPLE_INTERVAL_S = 0.5
"""The least seconds between two readings of the kernel's memory within a stage."""


class TcpRun:
    """One run over TCP. The caller must hold the lock on its output folder."""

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
        self._spec = resolved.spec
        self._time_left = StageTimeLeft()
        self._shown_stage: Stage | None = None
        self._kernel_sampled_at = self._progress_shown_at = 0.0
        # `run_ranks` sets these three.
        self._kernel_memory: KernelMemory
        self._controller: Controller
        self._measurements: EngineMeasurements

    def warn_of_deadline(self, layout: Layout) -> None:
        """Warn the user at once if the run is expected to outlast its deadline."""
        if (warning := deadline_warning(self._spec, layout)) is not None:
            self._progress.note(f"WARNING {warning.code}: {warning.text}")
            self.warnings.append(warning)

    def time_local_work_if_costly(self) -> None:
        """Time one rank's local work, if it is too much for every rank to do. The ranks will then
        sleep for that time instead (they are charged it).
        """
        compile_all(local.work for local in self._resolved.local_work)  # once, not by each worker
        if is_charged(self._resolved):
            self._progress.note("Timing one rank's local work. All ranks will wait that long.")
        self._charges = measure_charges(self._resolved)

    async def run_ranks(
        self, placement: Placement, machine: Machine, site: Site | None = None
    ) -> Outcome:
        """Empty the run's folder, run the ranks on `site` or on this machine, and return what all
        processes have reported. `machine` is the one on which the root and the store run.
        """
        self._kernel_memory = KernelMemory()
        resolved, cpu_before_s = self._resolved, cpu_s()
        if self._spec.out is not None:
            prepare_directory(self._spec.out)
        keep_store = can_keep_store_open(resolved, machine)
        has_framework_start_up = resolved.plan.front is not None
        if (has_framework_start_up or resolved.plan.has_store_lookup) and not keep_store:
            consequence = (
                "PyTorch would keep them open."
                if has_framework_start_up
                else "Each rank had to connect again later."
            )
            text = (
                "The ranks closed their connections to the store early, because the store may "
                f"have only {format_count(machine.nofile_hard)} open files on this machine, which "
                f"is too few for {self._spec.nranks:,} ranks. {consequence}"
            )
            self.warnings.append(RunWarning(code="store-not-kept", text=text))
        if (board := current_board()) is not None:  # the user watches a live page
            board.begin_run(f"{self._spec.nranks:,} ranks, {self._spec.label}", is_simulated=False)

        self._controller = Controller(
            resolved,
            placement,
            on_progress=self._show_progress,
            on_pids=self._report_pids,
            on_rendezvous=self._report_rendezvous,
            charges=self._charges,
            keep_store=keep_store,
            on_output=self._progress.show_output,
        )
        loop = asyncio.get_running_loop()
        # `emucoll stacks` may ask at any time where the ranks wait.
        with offer_stacks(lambda answer: loop.call_soon_threadsafe(self._collect_stacks, answer)):
            outcome = await self._controller.run(site)

        self._kernel_memory.sample()
        workers_loop = outcome.loop or self.environment.loop  # uvloop or asyncio
        self._measurements = EngineMeasurements(
            environment=msgspec.structs.replace(self.environment, loop=workers_loop),
            controller_cpu_s=cpu_s() - cpu_before_s,
            # This kernel's memory says nothing about ranks on other hosts.
            kernel_socket_bytes=self._kernel_memory.peak_bytes if site is None else None,
            warnings=self.warnings,
            charges=self._charges,
        )
        return outcome

    def finish(self, adapt: Callable[[RunResult], None]) -> RunResult:
        """Return the result after `run_ranks`, changed by `adapt`, and save it if the spec names a
        folder. A Ctrl-C that came too late to end this run is raised again if more runs follow.
        """
        controller = self._controller
        if self._spec.out is not None:
            remove_rendezvous(self._spec.out)  # external ranks cannot join any more
        result = finish_run(
            self._resolved, controller.placement, controller.outcome, self._measurements, adapt
        )
        if controller.interrupted_late and self._progress.expects_more_runs:
            # This run is complete, but the command that it is a part of is not, and has to end.
            signal.raise_signal(signal.SIGINT)
        return result

    def _collect_stacks(self, answer: StacksReceiver) -> None:
        """Call `answer` with the stacks of all ranks; with empty ones if no ranks are running."""
        controller, outcome = self._controller, self._controller.outcome
        if controller.state.stage in (Stage.FORMING, Stage.RECORDS, Stage.GATHERING):
            controller.stack_poll.start(lambda: answer(join_stacks(outcome.stacks, outcome.pids)))
        else:
            answer(Stacks())

    def _report_pids(self, pids: dict[str, int]) -> None:
        """Report the process ids on stderr and in the output folder."""
        if self._spec.launch is not None:
            # Workers and servers run on other hosts. Here, their ids name unrelated processes.
            pids = {"controller": os.getpid()}
        text = ", ".join(f"{name} {pid}" for name, pid in pids.items())
        self._progress.detail(f"process ids: {text}")
        self._on_pids(pids)
        if self._spec.out is not None:
            workers = [pid for name, pid in pids.items() if name.startswith("worker")]
            root, store = pids.get("root"), pids.get("store")
            saved = Pids(controller=os.getpid(), root=root, store=store, workers=workers)
            save_pids(saved, self._spec.out)

    def _report_rendezvous(self, rendezvous: Rendezvous) -> None:
        """Report on stderr and in the output folder how external ranks can join."""
        servers = [f"the store at {rendezvous.store}"] if rendezvous.store else []
        servers += [f"the root at {root}" for root in rendezvous.roots]
        self._progress.note(
            f"Waiting for {name_numbers('external rank', rendezvous.external_ranks)} of "
            f"{rendezvous.nranks} to connect to {join_words(servers[:4])}, with magic "
            f"{rendezvous.magic} and communicator {rendezvous.comm}."
        )
        for unique_id in rendezvous.unique_ids[:1]:  # if any; the saved file has all of them
            self._progress.note(f"unique id {unique_id}")
        for environment in rendezvous.environment[:MAX_EXTERNAL_SHOWN]:
            words = (f"{name}={value}" for name, value in sorted(environment.items()))
            self._progress.note(render_note(Line("", prefix="", command=" ".join(words))))
        if self._spec.out is not None:
            save_rendezvous(rendezvous, self._spec.out)

    def _show_progress(self, controller: Controller) -> None:
        """Show the progress, and sample the kernel's memory for sockets. The controller calls this
        after each progress message, and from time to time without one.
        """
        now = time.monotonic()
        stage, workers = controller.state.stage, len(controller.placement.shares)
        is_new_stage = stage is not self._shown_stage
        # An update reads the reports of all workers, so with more workers it is made less often.
        min_pause_s = PROGRESS_PAUSE_S_PER_WORKER * workers
        if not is_new_stage and now - self._progress_shown_at < min_pause_s:
            return
        self._progress_shown_at = now
        if is_new_stage or now - self._kernel_sampled_at > KERNEL_SAMPLE_INTERVAL_S:
            self._kernel_sampled_at, self._shown_stage = now, stage
            self._kernel_memory.sample()
        if stage in (Stage.DIAGNOSING, Stage.DONE):
            return  # the processes are being stopped; their last reports stay shown

        reports = controller.outcome.progress.values()
        ranks_by_phase: Counter[str] = Counter()
        for report in reports:
            ranks_by_phase.update(report.phases)
        nranks = self._spec.nranks
        if not controller.outcome.forms_ring:  # so it is not known how far a rank has come
            returned = sum(report.gathered for report in reports)
            self._progress.update(ranks_by_phase, nranks, PROGRAM, returned / nranks, None)
            return
        if stage is Stage.FORMING:
            checked_in = sum(report.checked_in for report in reports)
            formed = sum(report.formed for report in reports)
            all_form_together = not self._resolved.plan.formation.windowable
            share_done = formed_share(nranks, ranks_by_phase, checked_in, formed, all_form_together)
        else:
            allgather_share = sum(report.share for report in reports) / workers
            finished_ranks = sum(report.gathered for report in reports)
            has_groups = bool(self._spec.groups)
            share_done = share_with_groups(allgather_share, finished_ranks, nranks, has_groups)
        left_s = self._time_left.left_s(stage, share_done, now)
        self._progress.update(ranks_by_phase, nranks, stage.value, share_done, left_s)
