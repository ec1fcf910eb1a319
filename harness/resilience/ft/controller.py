"""Run a fault-tolerant job on this machine: a coordinator and one process per replica, over real
sockets.

Messages, process exits, signals and timers become events of the state machine in `survival`, whose
instructions are carried out here. When `run` returns, for whatever reason, no process, port or file
of the job is left.
"""

import asyncio
import random
import secrets
import signal
import tempfile
from contextlib import closing

import zmq.asyncio

from emucoll.errors import HarnessError
from emucoll.harness.report.progress import Progress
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
from emucoll.harness.resilience.ft.torchft_process import TorchftProcess
from emucoll.harness.resilience.ft.tracker import History, IssuedView, JobTracker, WrongSum
from emucoll.harness.results.vitals import VITALS_INTERVAL_S
from emucoll.harness.results.work import Work, total
from emucoll.harness.runtime.processes.children import (
    Launcher,
    Process,
    SourceAddresses,
    describe_exit,
)
from emucoll.harness.runtime.processes.helper import Helper
from emucoll.harness.runtime.processes.signals import record_signals
from emucoll.harness.runtime.rpc import messages as m
from emucoll.harness.runtime.rpc.server import ControllerSocket
from emucoll.harness.spec.start_times import skew_s
from emucoll.net.clock import TcpClock
from emucoll.wire.address import pack_address

COORDINATOR = "coordinator"
"""The name of the coordinator's process."""
STOP_TIMEOUT_S = 10.0
"""Seconds that a process has to stop by itself before it is killed."""
LIGHTHOUSE_POLL_S = 0.5
"""Seconds between two checks whether torchft's coordinator is still running."""
_SIGNALS = {"kill": signal.SIGKILL, "pause": signal.SIGSTOP, "resume": signal.SIGCONT}
"""The signal that each kind of fault, or its end, sends to a replica's process."""


def _process_name(replica: int, incarnation: int) -> str:
    """Return the name of the process of one incarnation of a replica."""
    return f"replica {replica}" + (f".{incarnation}" if incarnation else "")


class JobController:
    """Starts, watches and stops the processes of one job."""

    def __init__(
        self, spec: FtSpec, progress: Progress, lighthouse: TorchftProcess | None = None
    ) -> None:
        """Prepare the job without starting a process.

        `lighthouse` is torchft's own coordinator, already running, which issues the views in place
        of emucoll's. None: emucoll's coordinator issues them.
        """
        self._lighthouse = lighthouse
        self._folder = ""
        """The temporary folder that holds the checkpoints."""
        self.spec = spec
        self.pids: dict[str, int] = {}
        """The process ids, by name of process."""
        self._progress = progress
        self._clock = TcpClock()
        self._course = JobTracker(spec, self._clock.now, self._carry_out)
        self._works: dict[int, Work] = {}
        """The work of each replica that has completed training."""
        self._magic = secrets.token_bytes(8)
        self._forked = Launcher()
        self._sources = SourceAddresses(random.Random(secrets.randbits(64)))
        self._processes: dict[str, Process] = {}
        self._early_signals: dict[str, list[signal.Signals]] = {}
        """The signals that were due before a process existed, by its name."""
        self._setups: dict[str, m.AnyMessage] = {}
        """The first message for each process, by its name."""
        self._names: dict[str, tuple[int, int]] = {}
        """The replica and incarnation of each replica's process, by its name."""
        self._prepared: set[str] = set()
        """The names of replicas' processes that are ready to train."""
        skews = ((r, skew_s(spec.start_skew, r, spec.seed)) for r in all_replicas(spec))
        self._start_delays_s = {
            _process_name(replica, 0): late_s for replica, late_s in skews if late_s > 0
        }
        """The seconds by which replicas start late, by name of process. Punctual replicas are
        missing.
        """
        self._coordinator: bytes | None = None
        """The coordinator's packed address. None: it does not listen yet."""
        self._done = asyncio.Event()
        self._stopping = self._has_begun = False
        self._timers: list[asyncio.TimerHandle] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._launching = asyncio.Lock()

    async def run(self) -> History:
        """Run the job until it completes, fails, times out or is interrupted, and return its
        history.
        """
        loop = asyncio.get_running_loop()
        with (
            record_signals(lambda: loop.call_soon_threadsafe(self._interrupt)),
            zmq.asyncio.Context() as context,
            closing(
                ControllerSocket(context, "127.0.0.1", self._setups.__contains__)
            ) as self._reception,
            tempfile.TemporaryDirectory() as self._folder,
        ):
            self._timers.append(loop.call_later(self.spec.deadline_s, self._on_deadline))
            try:
                self._spawn(self._listen())
                self._spawn(self._keep_page_current())
                if self._lighthouse is None:
                    await self._launch(COORDINATOR, self._coordinator_setup())
                else:
                    self._coordinator = pack_address(self._lighthouse.address)
                    self._spawn(self._watch_lighthouse(self._lighthouse.process))
                    self._course.launch()
                await self._done.wait()
            except HarnessError as error:
                self._fail(str(error))
            finally:
                self._course.history.ended_s = self._clock.now()
                await self._stop_processes()
        history = self._course.history
        history.ranks = total(self._works.values()) if self._works else None
        return history

    def _spawn(self, coroutine: "asyncio._CoroutineLike[None]") -> None:
        """Run a coroutine as a task that is cancelled when the job ends."""
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _keep_page_current(self) -> None:
        """Post to the live page, if there is one, also while the job stalls and nobody reports."""
        while self._course.watch is not None:
            await asyncio.sleep(VITALS_INTERVAL_S)
            self._course.watch.post(self._clock.now())

    # -- processes

    async def _launch(self, name: str, setup: m.AnyMessage) -> None:
        """Start a process. It gets `setup` when it has connected."""
        self._setups[name] = setup
        async with self._launching:  # the forking process starts one at a time
            if self._stopping:
                return
            endpoint, token = self._reception.endpoint, self._reception.token
            role = name.partition(" ")[0]  # "replica" or "coordinator"
            process = await self._forked.start(
                name, endpoint, token, f"emucoll.harness.resilience.ft.{role}_process"
            )
        self._processes[name] = process
        self.pids[name] = process.pid
        self._spawn(self._await_exit(process))
        for number in self._early_signals.pop(name, ()):
            process.signal(number)

    async def _launch_replica(self, replica: int, incarnation: int) -> None:
        """Start the process of one incarnation of a replica."""
        name = _process_name(replica, incarnation)
        self._names[name] = replica, incarnation
        assert self._coordinator is not None
        spec = self.spec
        last_step = kill_step(spec, replica, incarnation)
        setup = m.ReplicaSetup(
            number=replica,
            incarnation=incarnation,
            ranks=spec.ranks_per_replica,
            magic=self._magic,
            coordinator=self._coordinator,
            source=self._sources.take("4"),
            seed=spec.seed,
            steps=spec.steps,
            step_s=spec.step_time_s,
            elements=spec.gradient_elements,
            collective_s=spec.collective_timeout_s,
            heartbeat_s=heartbeat_s(spec),
            quorum_timeout_s=quorum_timeout_s(spec),
            heal_s=heal_s(spec),
            lighthouse=self._lighthouse is not None,
            contributors=spec.replicas if spec.spares else None,
            checkpoint=f"{self._folder}/checkpoint.npz" if spec.checkpoint_every else None,
            checkpoint_every=spec.checkpoint_every,
            kill_at_step=last_step,
            kill_delay_s=0.0 if last_step is None else kill_delay_s(spec, last_step),
        )
        try:
            await self._launch(name, setup)
        except HarnessError as error:
            self._fail(str(error))
            return
        if incarnation:
            self._course.record_return(replica)

    def _coordinator_setup(self) -> m.CoordinatorSetup:
        """Return the setup message for emucoll's coordinator."""
        spec = self.spec
        return m.CoordinatorSetup(
            policy=spec.policy,
            required=min_view_size(spec),
            join_timeout_s=spec.join_timeout_s,
            heartbeat_timeout_s=spec.heartbeat_timeout_s,
            magic=self._magic,
            source=self._sources.take("4"),
            restores=spec.checkpoint_every > 0,
        )

    async def _await_exit(self, process: Process) -> None:
        """Wait until a process ends. If that was not asked for, tell the state machine that a
        replica is lost, or fail the job where it cannot continue without the process.
        """
        code = await process.wait()
        if self._stopping:
            return
        if (forking := self._forked.lost) is not None:
            words = forking.last_words or describe_exit(forking.exit_code)
            self._fail(f"the process from which all others are forked was lost: {words}")
            return
        if process.name == COORDINATOR:
            words = process.output_tail() or describe_exit(code)
            self._fail(f"the coordinator was lost: {words}")
            return
        self._course.record_loss(*self._names[process.name])

    async def _watch_lighthouse(self, process: Helper) -> None:
        """Fail the job when torchft's coordinator ends. It is polled, since it was not started by
        the process that starts all others.
        """
        while process.is_alive():
            await asyncio.sleep(LIGHTHOUSE_POLL_S)
        self._fail("torchft's coordinator was lost")

    # -- messages and events

    async def _listen(self) -> None:
        """Receive messages from all processes and act on them, until cancelled."""
        while True:
            name, message = await self._reception.receive()
            if isinstance(message, m.Hello):
                if name not in self._start_delays_s:
                    self._reception.send(name, self._setups[name])
                self._begin_if_ready()
            elif isinstance(message, m.ServerReady):
                self._coordinator = message.address
                self._course.launch()
            elif name == COORDINATOR:
                self._on_coordinator_message(message)
            else:
                self._on_replica_message(*self._names[name], message)

    def _on_coordinator_message(self, message: m.AnyMessage) -> None:
        """Act on a message from the coordinator."""
        match message:
            case m.ViewIssued():
                view = IssuedView(message.at_s, message.epoch, tuple(message.members))
                self._course.history.views.append(view)
            case m.ServerReport():
                self._course.history.coordinator = message.work
            case m.StateIsLost():
                self._course.record_state_loss(message.why)
            case m.Broken():
                self._fail(f"the coordinator could not go on: {message.what}")

    def _on_replica_message(self, replica: int, incarnation: int, message: m.AnyMessage) -> None:
        """Act on a message from one incarnation of a replica."""
        match message:
            case m.Prepared():
                self._prepared.add(_process_name(replica, incarnation))
                if self._has_begun:
                    self._reception.send(_process_name(replica, incarnation), m.Begin())
                self._begin_if_ready()
            case m.Attempted():
                attempt = message.attempt
                self._course.record_attempt(replica, incarnation, attempt)
                share = (attempt.step + attempt.committed) / self.spec.steps
                detail = f"step {attempt.step + 1}, {len(attempt.replicas)} replicas"
                self._progress.step("training", share, detail, None)
            case m.QuorumTimedOut():
                self._course.record_quorum_timeout(replica, incarnation)
            case m.WrongSum():
                wrong = WrongSum(replica, message.position, message.step)
                self._course.history.wrong.append(wrong)
            case m.Trained():
                self._works[replica] = message.work
                self._course.record_completion(replica, message.digest)
            case m.Broken():
                self._fail(message.what)

    def _begin_if_ready(self) -> None:
        """Let the replicas begin to train together once all of them are prepared. Replicas that
        start late need only have connected: they get their setup after their delay.
        """
        first = {_process_name(replica, 0) for replica in all_replicas(self.spec)}
        if self._has_begun or not first <= self._prepared | set(
            filter(self._reception.is_registered, self._start_delays_s)
        ):
            return
        self._has_begun = True
        for name in self._prepared:
            self._reception.send(name, m.Begin())
        loop = asyncio.get_running_loop()
        for name, late_s in self._start_delays_s.items():
            self._timers.append(
                loop.call_later(late_s, self._reception.send, name, self._setups[name])
            )
        self._course.handle_event(Started())

    def _interrupt(self) -> None:
        """End the job because the user interrupted it."""
        self._course.history.interrupted = True
        self._done.set()

    def _on_deadline(self) -> None:
        """Fail the job because it has reached its deadline."""
        self._fail(f"the job was not through after {self.spec.deadline_s:g} s (--deadline)")

    def _fail(self, what: str) -> None:
        """End the job, with `what` as the reason unless it has failed or ended already."""
        if self._course.history.failure is None and not self._done.is_set():
            self._course.history.failure = what
        self._done.set()

    # -- instructions

    def _carry_out(self, instruction: Instruction) -> None:
        """Carry out an instruction of the state machine."""
        match instruction:
            case Launch(replica, incarnation):
                self._spawn(self._launch_replica(replica, incarnation))
            case Wait(seconds, event):
                loop = asyncio.get_running_loop()
                self._timers.append(loop.call_later(seconds, self._course.handle_event, event))
            case Signal(replica, what):
                self._signal(replica, what)
            case EndJob():
                self._done.set()

    def _signal(self, replica: int, what: str) -> None:
        """Send a replica's process the signal for `what`: kill, pause or resume."""
        name = _process_name(replica, self._course.survival.incarnations[replica])
        if name in self._processes:
            self._processes[name].signal(_SIGNALS[what])
        else:  # the replica has just been restarted, and its process is still being forked
            self._early_signals.setdefault(name, []).append(_SIGNALS[what])

    async def _stop_processes(self) -> None:
        """Stop all processes. Those that do not stop by themselves are killed."""
        self._stopping = True
        self._forked.cancel_start()
        for timer in self._timers:
            timer.cancel()
        async with self._launching:
            pass  # wait until a process that is being started is in `_processes`
        for name, process in self._processes.items():
            process.signal(signal.SIGCONT)
            if self._reception.is_registered(name):
                self._reception.send(name, m.Stop())
            else:
                process.kill()
        await asyncio.gather(
            *(each.wait_or_kill(STOP_TIMEOUT_S) for each in self._processes.values())
        )
        await asyncio.sleep(0)
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._forked.close()
        self._sources.release()
