"""Run a fault-tolerant job on this machine: a coordinator and one process per replica, over real
sockets.

Messages, process exits, signals and timers become events of the job's state machine, whose
instructions are carried out here. When `run` returns, for whatever reason, no process, port or file
of the job is left.
"""

import asyncio
import secrets
import signal
import tempfile
from contextlib import closing

import zmq.asyncio

from emucoll.errors import HarnessError
from emucoll.harness.report.progress import Progress
from emucoll.harness.resilience.ft.errors import describe_deadline
from emucoll.harness.resilience.ft.spec import (
    FtSpec,
    all_replicas,
    heal_s,
    heartbeat_s,
    kill_delay_s,
    kill_step,
    min_view_size,
    quorum_timeout_s,
)
from emucoll.harness.resilience.ft.state_machine import (
    EndJob,
    Instruction,
    Launch,
    Signal,
    Started,
    Wait,
)
from emucoll.harness.resilience.ft.tracker import History, IssuedView, JobTracker, WrongSum
from emucoll.harness.results.vitals import VITALS_INTERVAL_S
from emucoll.harness.results.work import Work, sum_work
from emucoll.harness.runtime.external.torchft import TorchftProcess
from emucoll.harness.runtime.processes.children import Process, describe_exit
from emucoll.harness.runtime.processes.helper import Helper
from emucoll.harness.runtime.processes.site import LocalSite
from emucoll.harness.runtime.processes.supervisor import Supervisor
from emucoll.harness.runtime.rpc import messages
from emucoll.harness.runtime.state_machine import ProcessLoss
from emucoll.harness.spec.start_times import start_delay_s
from emucoll.net.clock import TcpClock
from emucoll.wire.address import pack_address

COORDINATOR = "coordinator"
"""The name of the coordinator's process."""
STOP_TIMEOUT_S = 10.0
"""Seconds that a process has to stop by itself before it is killed."""
LIGHTHOUSE_POLL_S = 0.5
"""Seconds between two checks whether torchft's coordinator is still running."""
_MODULES = {
    COORDINATOR: "emucoll.harness.resilience.ft.coordinator_process",
    "replica": "emucoll.harness.resilience.ft.replica_process",
}
_SIGNALS = {"kill": signal.SIGKILL, "pause": signal.SIGSTOP, "resume": signal.SIGCONT}
"""The signal that each kind of fault, or its end, sends to a replica's process."""


def _process_name(replica: int, incarnation: int) -> str:
    """Return the name of a replica's process. `incarnation` is how often it was restarted."""
    return f"replica {replica}.{incarnation}" if incarnation else f"replica {replica}"


class JobController(Supervisor):
    """The controller of one fault-tolerant job."""

    def __init__(
        self, spec: FtSpec, progress: Progress, lighthouse: TorchftProcess | None = None
    ) -> None:
        """Prepare the job without starting a process.

        `lighthouse` is torchft's own coordinator, already running, which issues the views in place
        of emucoll's. None: emucoll's coordinator issues them.
        """
        super().__init__()
        self._lighthouse = lighthouse
        self._checkpoint_folder = ""
        """The temporary folder that holds the checkpoints."""
        self.spec = spec
        self._progress = progress
        self._clock = TcpClock()
        self._tracker = JobTracker(spec, self._clock.now, self._carry_out)
        self._work_by_replica: dict[int, Work] = {}
        """The work of each replica that has completed training."""
        self._magic = secrets.token_bytes(8)
        """The bytes by which the job's processes recognize each other."""
        self._early_signals: dict[str, list[signal.Signals]] = {}
        """The signals that were due before a process existed, by its name."""
        self._setups: dict[str, messages.AnyMessage] = {}
        """The first message for each process, by its name."""
        self._replica_by_process: dict[str, tuple[int, int]] = {}
        """The replica and incarnation of each replica's process, by its name."""
        self._prepared_processes: set[str] = set()
        """The names of replicas' processes that are ready to train."""
        skews = {
            replica: start_delay_s(spec.start_skew, replica, spec.seed)
            for replica in all_replicas(spec)
        }
        self._start_delays_s = {
            _process_name(replica, incarnation=0): late_s
            for replica, late_s in skews.items()
            if late_s > 0
        }
        """The seconds by which replicas start late, by name of process. Punctual replicas are
        missing.
        """
        self._coordinator_address: bytes | None = None
        """The coordinator's packed address. None: it does not listen yet."""
        self._has_begun = False
        """True once the replicas have been told to train."""

    async def run(self) -> History:
        """Run the job until it completes, fails, times out or is interrupted, and return its
        history.
        """
        with (
            self._catch_signals(),
            tempfile.TemporaryDirectory() as self._checkpoint_folder,
            zmq.asyncio.Context() as context,
            closing(LocalSite(context, bind="127.0.0.1", ip="4", modules=_MODULES)) as self._site,
        ):
            await self._supervise(self.spec.deadline_s)
        history = self._tracker.history
        # The messages, bytes and connections of all replicas that have completed training.
        history.ranks = sum_work(self._work_by_replica.values()) if self._work_by_replica else None
        return history

    async def _launch(self) -> None:
        """Start emucoll's coordinator; the replicas are launched once it reports its address. If
        torchft's lighthouse coordinates instead, it runs already, so launch the replicas at once.
        """
        self._create_task(self._refresh_live_page())
        if self._lighthouse is None:
            await self._start_or_fail(COORDINATOR, self._coordinator_setup())
        else:
            self._coordinator_address = pack_address(self._lighthouse.address)
            self._create_task(self._watch_lighthouse(self._lighthouse.process))
            self._tracker.launch()

    async def _shut_down(self) -> None:
        """Record the job's end, and stop all processes."""
        self._tracker.history.ended_s = self._clock.now()
        for process in self._processes.values():
            process.signal(signal.SIGCONT)  # a paused replica could not read `Stop`
        await self._wait_for_exits(STOP_TIMEOUT_S)

    async def _refresh_live_page(self) -> None:
        """Post to the live web page, if there is one, at regular intervals until cancelled. This
        keeps it current while the job stalls and no replica reports.
        """
        while self._tracker.live_page is not None:
            await asyncio.sleep(VITALS_INTERVAL_S)
            self._tracker.live_page.post(self._clock.now())

    # -- processes

    async def _start_or_fail(self, name: str, setup: messages.AnyMessage) -> bool:
        """Start a process, which is sent `setup` when it has connected. If it cannot be started,
        fail the job and return False.
        """
        self._setups[name] = setup
        try:
            await self._start_processes([name])
        except HarnessError as error:
            self._fail(str(error))
            return False
        return True

    def _on_start(self, process: Process) -> None:
        """Send the signals that were due while the process was being forked."""
        for early_signal in self._early_signals.pop(process.name, ()):
            process.signal(early_signal)

    async def _launch_replica(self, replica: int, incarnation: int) -> None:
        """Start a replica's process. `incarnation` is how often the replica was started before."""
        name = _process_name(replica, incarnation)
        self._replica_by_process[name] = replica, incarnation
        assert self._coordinator_address is not None
        spec = self.spec
        kill_at_step = kill_step(spec, replica, incarnation)  # of an injected `kill@stepN`
        setup = messages.ReplicaSetup(
            number=replica,
            incarnation=incarnation,
            ranks=spec.ranks_per_replica,
            magic=self._magic,
            coordinator=self._coordinator_address,
            source=self._site.source_address(name),
            seed=spec.seed,
            steps=spec.steps,
            step_s=spec.step_time_s,
            elements=spec.gradient_elements,
            collective_s=spec.collective_timeout_s,
            heartbeat_s=heartbeat_s(spec),
            quorum_timeout_s=quorum_timeout_s(spec),
            heal_s=heal_s(spec),
            lighthouse=self._lighthouse is not None,
            contributors=spec.replicas if spec.spares else None,  # None: all members contribute
            checkpoint=f"{self._checkpoint_folder}/checkpoint.npz"
            if spec.checkpoint_every
            else None,
            checkpoint_every=spec.checkpoint_every,
            kill_at_step=kill_at_step,
            kill_delay_s=0.0 if kill_at_step is None else kill_delay_s(spec, kill_at_step),
        )
        has_started = await self._start_or_fail(name, setup)
        if has_started and incarnation > 0:
            self._tracker.record_return(replica)

    def _coordinator_setup(self) -> messages.CoordinatorSetup:
        """Return the setup message for emucoll's coordinator."""
        spec = self.spec
        return messages.CoordinatorSetup(
            policy=spec.policy,
            required=min_view_size(spec),
            join_timeout_s=spec.join_timeout_s,
            heartbeat_timeout_s=spec.heartbeat_timeout_s,
            magic=self._magic,
            source=self._site.source_address(COORDINATOR),
            restores=spec.checkpoint_every > 0,  # a lost state can come back from a checkpoint
        )

    async def _watch_exit(self, process: Process) -> None:
        """Wait until a process ends. If that was not requested, report the loss of a replica to
        the state machine, or fail the job where it cannot continue without the process.
        """
        code = await process.wait()
        if self._stopping:
            return
        # If the fork server has died, this exit is only a consequence of that.
        if isinstance(fork_server_loss := self._site.common_loss(self._pids), ProcessLoss):
            reason = fork_server_loss.last_output or describe_exit(fork_server_loss.exit_code)
            self._fail(f"emucoll's fork server was lost: {reason}")
        elif process.name == COORDINATOR:
            self._fail(f"the coordinator was lost: {process.output_tail() or describe_exit(code)}")
        else:
            replica, incarnation = self._replica_by_process[process.name]
            self._tracker.record_loss(replica, incarnation)

    async def _watch_lighthouse(self, process: Helper) -> None:
        """Fail the job when torchft's coordinator ends. It is polled, since it was not started by
        the fork server.
        """
        while process.is_alive():
            await asyncio.sleep(LIGHTHOUSE_POLL_S)
        self._fail("torchft's coordinator was lost")

    # -- messages and events

    def _on_message(self, name: str, message: messages.AnyMessage) -> None:
        """Answer a process's `Hello` with its setup, and dispatch other messages by sender."""
        if isinstance(message, messages.Hello):
            if name not in self._start_delays_s:  # a late replica gets its setup after its delay
                self._site.rpc.send(name, self._setups[name])
            self._begin_if_ready()
        elif name == COORDINATOR:
            self._on_coordinator_message(message)
        else:
            replica, incarnation = self._replica_by_process[name]
            self._on_replica_message(replica, incarnation, message)

    def _on_coordinator_message(self, message: messages.AnyMessage) -> None:
        """Act on a message from the coordinator."""
        match message:
            case messages.ServerReady():
                self._coordinator_address = message.address
                self._tracker.launch()  # the replicas could not start without that address
            case messages.ViewIssued():
                view = IssuedView(message.at_s, message.epoch, tuple(message.members))
                self._tracker.history.views.append(view)
            case messages.ServerReport():  # its messages, bytes and connections, sent at the end
                self._tracker.history.coordinator = message.work
            case messages.StateIsLost():  # no living replica has the model's state
                self._tracker.record_state_loss(message.why)
            case messages.Broken():
                self._fail(f"the coordinator failed: {message.what}")

    def _on_replica_message(
        self, replica: int, incarnation: int, message: messages.AnyMessage
    ) -> None:
        """Act on a message from one incarnation of a replica."""
        match message:
            case messages.Prepared():
                self._prepared_processes.add(_process_name(replica, incarnation))
                if self._has_begun:  # a late or restarted replica joins the running job
                    self._site.rpc.send(_process_name(replica, incarnation), messages.Begin())
                self._begin_if_ready()
            case messages.Attempted():
                attempt = message.attempt
                self._tracker.record_attempt(replica, incarnation, attempt)
                steps_done = attempt.step + 1 if attempt.committed else attempt.step
                share_done = steps_done / self.spec.steps
                detail = f"step {attempt.step + 1}, {len(attempt.replicas)} replicas"
                self._progress.step("training", share_done, detail, time_left_s=None)
            case messages.QuorumTimedOut():
                self._tracker.record_quorum_timeout(replica, incarnation)
            case messages.WrongSum():
                wrong = WrongSum(replica, message.position, message.step)
                self._tracker.history.wrong_sums.append(wrong)
            case messages.Trained():
                self._work_by_replica[replica] = message.work
                self._tracker.record_completion(replica, message.digest)
            case messages.Broken():
                self._fail(message.what)

    def _begin_if_ready(self) -> None:
        """Let the replicas begin to train together once all of them are prepared. Replicas that
        start late need only have connected: they get their setup after their delay.
        """
        rpc = self._site.rpc
        initial = {_process_name(replica, incarnation=0) for replica in all_replicas(self.spec)}
        late_and_connected = {name for name in self._start_delays_s if rpc.is_registered(name)}
        awaited = initial - self._prepared_processes - late_and_connected
        if self._has_begun or awaited:
            return
        self._has_begun = True
        rpc.send_to_all(self._prepared_processes, messages.Begin())
        for name, late_s in self._start_delays_s.items():
            self._call_later(late_s, rpc.send, name, self._setups[name])
        self._tracker.handle_event(Started())

    def _on_interrupt(self) -> None:
        """End the job because the user interrupted it."""
        self._tracker.history.interrupted = True
        self._done.set()

    def _on_deadline(self) -> None:
        """Fail the job because it has reached its deadline."""
        self._fail(describe_deadline(self.spec))

    def _fail(self, reason: str) -> None:
        """End the job, and record `reason` unless it has failed or ended already."""
        if self._tracker.history.failure is None and not self._done.is_set():
            self._tracker.history.failure = reason
        self._done.set()

    # -- instructions

    def _carry_out(self, instruction: Instruction) -> None:
        """Carry out an instruction of the state machine."""
        match instruction:
            case Launch(replica, incarnation):
                self._create_task(self._launch_replica(replica, incarnation))
            case Wait(seconds, event):  # a timer for an injected fault, or for its end
                self._call_later(seconds, self._tracker.handle_event, event)
            case Signal(replica, action):
                self._signal(replica, action)
            case EndJob():
                self._done.set()

    def _signal(self, replica: int, action: str) -> None:
        """Send a replica's process the signal for `action`: kill, pause or resume."""
        name = _process_name(replica, self._tracker.state_machine.incarnations[replica])
        if name in self._processes:
            self._processes[name].signal(_SIGNALS[action])
        else:  # the replica has just been restarted, and its process is still being forked
            self._early_signals.setdefault(name, []).append(_SIGNALS[action])
