"""Start a run's processes, lead them through the run's stages, and return what they reported.

Messages, exits, signals and timers become events of the state machine in `lifecycle`, and the
controller carries out its instructions. Whatever happens, no process, port or file of the run is
left when `run` returns.
"""

import asyncio
import os
import secrets
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager

import zmq.asyncio

from emucoll.errors import HarnessError
from emucoll.harness.report.live.board import current_board
from emucoll.harness.results.storage import Rendezvous
from emucoll.harness.results.vitals import Vitals
from emucoll.harness.runtime.external.endpoints import (
    external_root,
    external_servers,
    external_store,
)
from emucoll.harness.runtime.outcome import BringUp, Outcome, Placement
from emucoll.harness.runtime.processes.children import Process
from emucoll.harness.runtime.processes.signals import record_signals
from emucoll.harness.runtime.rpc import messages as m
from emucoll.harness.runtime.state_machine import (
    DUMP_TIMEOUT_S,
    GRACE_S,
    AllFormed,
    AllGathered,
    DeadlineReached,
    Event,
    HarnessFailure,
    HostLoss,
    Instruction,
    Interrupted,
    Interruption,
    IsReady,
    Joined,
    Lifecycle,
    ProcessLoss,
    RankFailure,
    Reported,
    Stage,
    TimeUp,
    UsageMistake,
)
from emucoll.harness.runtime.tcp.site import Site, ThisMachine
from emucoll.harness.runtime.tcp.stack_poll import StackPoll
from emucoll.harness.spec.resolved import Resolved
from emucoll.harness.spec.run import ServerKill, WorkerKill
from emucoll.wire.address import pack_address, unpack_address
from emucoll.wire.nccl import UNIQUE_ID_BYTES, unpack_unique_ids

STOP_TIMEOUT_S = 5.0
STOP_S_PER_RANK = 2e-4
"""The seconds that processes may take to stop are STOP_TIMEOUT_S, plus STOP_S_PER_RANK for each
rank: to reset the connections of 98,304 ranks takes about 5 s on two cores.
"""
INTERRUPTED_STOP_S = 1.0
"""The seconds that processes may take to stop when the user has interrupted the run. Slower
processes are killed: the kernel resets their connections sooner than a busy event loop does.
"""
PROGRESS_REPEAT_S = 1.0
"""The seconds between two progress reports while the ranks send none."""


class Controller:
    """The controller of one run, whose ranks are divided as `placement` says."""

    def __init__(
        self,
        resolved: Resolved,
        placement: Placement,
        on_progress: Callable[["Controller"], None],
        on_pids: Callable[[dict[str, int]], None],
        on_rendezvous: Callable[[Rendezvous], None] = lambda _: None,
        charges: dict[str, float] | None = None,
        keep_store: bool = True,
    ) -> None:
        """`on_progress` is called at every progress message, and every PROGRESS_REPEAT_S seconds
        without one. `on_pids` is called when all processes run. `on_rendezvous` is called when the
        ranks start and some are external; it receives what these need to find the others.

        `charges` are the seconds of local work by phase that each rank waits instead of doing the
        work. `keep_store` says whether ranks may keep the connection to the store that a plan's
        front has opened.
        """
        self._keep_store = keep_store
        self._charges = charges or {}
        self._resolved = resolved
        self._formation = resolved.plan.formation
        self.spec = spec = resolved.spec
        self.placement = placement
        self.outcome = Outcome()
        self._external_store, self._external_root = external_store(spec), external_root(spec)
        elsewhere = external_servers(spec)
        servers = tuple(name for name in resolved.servers if name not in elsewhere)
        workers = [f"worker {index}" for index in range(len(placement.shares))]
        self._workers = workers
        self._servers = servers
        self.lifecycle = Lifecycle(frozenset(workers), frozenset(servers), spec.restarts)
        self._on_progress = on_progress
        self._on_pids = on_pids
        self._on_rendezvous = on_rendezvous
        self._magic = secrets.randbits(64)
        self._comm = secrets.token_hex(4)
        self._processes: dict[str, Process] = {}
        self._holding: set[str] = set()
        """The workers that are done, and hold their results back."""
        self._ready: dict[str, m.ServerReady] = {}
        self._addresses: dict[str, bytes] = {}
        self._done = asyncio.Event()
        self._stopping = False
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._interrupts = 0
        self.interrupted_late = False
        """True if the user interrupted the run after all was done, so that the outcome doesn't show
        it.
        """
        self._attempt = 0
        self.stack_poll = StackPoll(
            workers,
            spec.nranks,
            lambda name: self._reception.send(name, m.DumpStacks()),
            lambda name: self._processes[name].signal(signal.SIGURG),
        )
        self.outcome.stacks = self.stack_poll.reports
        self._board = current_board()
        self._checked_in_kill = self._external_kill_at()

    # -- the run as a whole

    async def run(self, site: Site | None = None) -> Outcome:
        """Run to the end on `site`, or on this machine, and return the outcome, which also tells of
        any failure within the run.

        Raises HarnessError if the run cannot begin.
        """
        with self._handle_signals(), ExitStack() as stack:
            if site is None:
                context = stack.enter_context(zmq.asyncio.Context())
                site = stack.enter_context(closing(ThisMachine(context, self.spec)))
            self._site, self._reception = site, site.reception
            await self._run()
        return self.outcome

    async def _run(self) -> None:
        """Start the processes, and wait until the run is over and all of them have stopped."""
        deadline = asyncio.get_running_loop().call_later(
            self.spec.deadline_s, self._handle_event, DeadlineReached()
        )
        try:
            self._create_task(self._listen())
            self._create_task(self._repeat_progress())
            await self._launch()
            await self._done.wait()
        finally:
            self.stack_poll.finish()
            await self._wait_for_exits()
            self.outcome.strangers = self._reception.strangers
            self.outcome.turned_away = self._reception.turned_away
            for timer in (deadline, self._timer):
                if timer is not None:
                    timer.cancel()
            for task in list(self._tasks):
                task.cancel()

    @contextmanager
    def _handle_signals(self) -> Iterator[None]:
        """Turn Ctrl-C and SIGTERM into events of the run."""
        loop = asyncio.get_running_loop()
        with record_signals(lambda: loop.call_soon_threadsafe(self._interrupt)) as came:
            yield
        # Signals that came too late for the event loop to handle them:
        self.interrupted_late |= len(came) > self._interrupts

    async def _launch(self) -> None:
        """Start the servers and workers. A failure becomes an event of the run."""
        try:
            async for process in self._site.start([*self._servers, *self._workers]):
                self._add_process(process)
        except HarnessError as error:
            if not self._stopping:
                self._handle_event(HarnessFailure(str(error)))
            return
        if not self._stopping:
            self._on_pids(self.outcome.pids)

    def _add_process(self, process: Process) -> None:
        """Keep a process that was started, and watch for its exit."""
        self._processes[process.name] = process
        self.outcome.pids[process.name] = process.pid
        self._create_task(self._watch_exit(process))
        if self._stopping:  # it was started too late to be told to stop
            process.kill()
        self._note_joined(process.name)

    def _note_joined(self, name: str) -> None:
        """Report a process as joined once it has said hello and is known here, in whichever order
        that happens. Otherwise a short run could be over before the process is known, and nothing
        would tell it to stop.
        """
        if self._reception.is_registered(name) and name in self._processes:
            self._handle_event(Joined(name))

    async def _wait_for_exits(self) -> None:
        """Wait until every process has stopped, and kill those that take too long."""
        if not self._stopping:
            self._stop_all()
        patience_s = STOP_TIMEOUT_S + STOP_S_PER_RANK * self.spec.nranks
        if isinstance(self.lifecycle.trouble, Interruption | HostLoss):
            patience_s = INTERRUPTED_STOP_S
        processes = list(self._processes.values())
        by_themselves = await asyncio.gather(*(each.wait_or_kill(patience_s) for each in processes))
        if isinstance(self.lifecycle.trouble, Interruption | HostLoss):
            return  # to be killed then is no fault
        self.outcome.killed += [
            process.name
            for process, itself in zip(processes, by_themselves, strict=True)
            if not itself
        ]

    def _create_task(self, coroutine: "asyncio._CoroutineLike[None]") -> None:
        """Run a coroutine beside the others until the end of the run."""
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # -- messages, exits and signals

    def _interrupt(self) -> None:
        """End the run for a signal of the user's. The second signal kills all processes at once."""
        self._interrupts += 1
        self.interrupted_late = self.lifecycle.stage is Stage.DONE
        if self._interrupts > 1:
            for process in self._processes.values():
                process.kill()
        self._handle_event(Interrupted())

    async def _watch_exit(self, process: Process) -> None:
        """Wait until the process has ended, and report an exit that was not expected. The loss of
        the forking process or of a host, which ends many, is reported in its place.
        """
        code = await process.wait()
        if self._stopping:
            await asyncio.sleep(GRACE_S)  # its report may still be on the way
            reported = process.name not in self._servers or process.name in self.outcome.servers
            if reported or self.lifecycle.stage is not Stage.CLOSING:
                return
        loss = self._site.common_loss(self.outcome.pids)
        self._handle_event(loss or ProcessLoss(process.name, code, process.output_tail()))

    async def _listen(self) -> None:
        """Handle the messages of all processes as they come."""
        while True:
            name, message = await self._site.receive()
            if isinstance(message, m.Hello):
                self._handle_hello(message)
            else:
                self._handle_message(name, message)

    async def _repeat_progress(self) -> None:
        """Report progress regularly. Ranks that wait send no progress, but the user should see
        where they wait.
        """
        while True:
            await asyncio.sleep(PROGRESS_REPEAT_S)
            if self.outcome.progress:
                self._on_progress(self)

    def _handle_hello(self, hello: m.Hello) -> None:
        """Accept a process that has introduced itself, if it uses the same version of
        the messages.
        """
        if hello.protocol != m.PROTOCOL:
            what = (
                f"{hello.process} on {hello.host} speaks protocol {hello.protocol}, "
                f"not {m.PROTOCOL}: install the same emucoll everywhere"
            )
            self._handle_event(HarnessFailure(what))
            return
        self.outcome.loop = hello.loop
        self._note_joined(hello.process)

    def _handle_message(self, name: str, message: m.AnyMessage) -> None:
        """Keep what a process reports, and turn it into an event of the run."""
        match message:
            case m.Prepared():
                self._handle_event(IsReady(name))
            case m.ServerReady():
                self._ready[name] = message
                if message.check_in_bytes is not None:
                    self.outcome.check_in_bytes = message.check_in_bytes
                if message.version:
                    self.outcome.server_versions[name] = message.version
                self._handle_event(IsReady(name))
            case m.Progress():
                self._handle_progress(name, message)
            case m.Formed():
                self._addresses[name] = message.addresses
                self.outcome.formed_s[name] = message.seconds
                self.outcome.formation_s = max(self.outcome.formation_s or 0.0, message.seconds)
                self._handle_event(AllFormed(name))
            case m.Done():
                self._holding.add(name)
                if len(self._holding) == len(self._workers):
                    self._holding.clear()
                    self._tell_workers(m.Collect())
            case m.Finished():
                self.outcome.finished[name] = message
                self._handle_event(AllGathered(name))
            case m.ServerReport():
                self.outcome.servers[name] = message
                self._handle_event(Reported(name))
            case m.RankStacks():
                self.stack_poll.add(name, message)
            case Vitals() if self._board is not None:
                self._board.post_vitals(name, message)
            case m.StuckKeys():
                self.outcome.stuck_keys = message.keys
            case m.HeldUp():
                self.outcome.held_up = message
            case m.WaitingRanks():
                self.outcome.waiting[name] = message
                self._handle_event(Reported(name))
            case m.RankFailed():
                self._handle_event(RankFailure(name, message))
            case m.Broken():
                failure = UsageMistake if message.kind == "usage" else HarnessFailure
                self._handle_event(failure(message.what))
            case _:
                self._reception.strangers += 1

    def _handle_progress(self, name: str, progress: m.Progress) -> None:
        """Keep and show a worker's progress. If a foreign server is to be killed at a number of
        check-ins, kill it once that many ranks have checked in.
        """
        self.outcome.progress[name] = progress
        checked_in = (each.checked_in for each in self.outcome.progress.values())
        if self._checked_in_kill is not None and sum(checked_in) >= self._checked_in_kill:
            self._checked_in_kill = None
            for fault in self.spec.inject:
                if isinstance(fault, ServerKill):
                    self._processes[fault.server].kill()
        self._on_progress(self)

    # -- events and instructions

    def _handle_event(self, event: Event) -> None:
        """Pass an event to the state machine, and carry out the instructions that it returns."""
        stage = self.lifecycle.stage
        if self.lifecycle.stage not in (Stage.DIAGNOSING, Stage.DONE):
            self.outcome.stage = stage
        for do in self.lifecycle.handle(event):
            self._carry_out(do)
        self.outcome.trouble = self.lifecycle.trouble

    def _carry_out(self, do: Instruction) -> None:
        """Carry out one instruction of the state machine."""
        match do:
            case Instruction.SETUP_ALL:
                self._setup_all()
            case Instruction.RESTART:
                self._restart()
            case Instruction.START:
                self._start_ranks()
            case Instruction.SEND_RECORDS:
                self._site.share(m.Records(addresses=self._published_addresses()), self._workers)
            case Instruction.BEGIN:
                self._tell_workers(m.Begin())
                self._on_progress(self)  # the time left is counted from here
            case Instruction.DUMP:
                for server in self._servers:
                    self._reception.send(server, m.Dump())
                self.stack_poll.start()  # first: the run ends with the answers to Dump
                self._tell_workers(m.Dump())
            case Instruction.WAIT_GRACE:
                self._set_timer(GRACE_S)
            case Instruction.WAIT_DUMP:
                self._set_timer(DUMP_TIMEOUT_S + self.stack_poll.extra_s)
            case Instruction.STOP_ALL:
                self._stop_all()
            case Instruction.CONCLUDE:
                self._done.set()

    def _restart(self) -> None:
        """Bring all ranks up again in the same processes, with a new communicator and new roots."""
        outcome = self.outcome
        outcome.earlier.append(BringUp(outcome.formation_s, list(outcome.finished.values())))
        outcome.formation_s = None
        outcome.finished, outcome.progress, outcome.waiting = {}, {}, {}
        self._addresses = {}
        self._attempt += 1
        self._magic, self._comm = secrets.randbits(64), secrets.token_hex(4)
        self._setup_all()

    def _set_timer(self, s: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(s, self._handle_event, TimeUp())

    def _tell_workers(self, message: m.AnyMessage) -> None:
        self._reception.send_to_all(self._workers, message)

    def _stop_all(self) -> None:
        """Tell every process to stop, and kill those that no message reaches."""
        self._stopping = True
        self._site.cancel_start()
        for name in self._processes:
            self._reception.send(name, m.Stop())
        for name, process in self._processes.items():
            if not self._reception.is_registered(name):  # no message reaches it
                process.kill()

    def _setup_all(self) -> None:
        """Send every server and worker its setup."""
        spec = self.spec
        for server in self._servers:
            self._reception.send(server, self._server_setup(server))
        windows = self.placement.windows or [self.placement.window] * len(self._workers)
        killed = {fault.worker for fault in spec.inject if isinstance(fault, WorkerKill)}
        for index, (name, share) in enumerate(
            zip(self._workers, self.placement.shares, strict=True)
        ):
            setup = m.Setup(
                spec=spec,
                first=share.start,
                count=len(share),
                source=self._site.source_address(name),
                window=windows[index],
                workers=len(self._workers),
                magic=self._magic,
                comm=self._comm,
                report_check_ins=self._checked_in_kill is not None,
                kill_at_first_block=index in killed,
                folder=os.getcwd(),
                keep_store=self._keep_store,
                attempt=self._attempt,
                charges=self._charges,
                record=spec.is_recorded,
                live=self._board is not None,
            )
            self._reception.send(name, setup)

    def _server_setup(self, server: str) -> m.ServerSetup:
        """Return the setup of the root or the store."""
        spec = self.spec
        real = server == "root" and spec.root.startswith("libnccl")
        kind = "libnccl" if real else server
        if server == "store" and spec.store == "torch":
            kind = "torch"
        formations = (1 + len(spec.groups)) * (1 + spec.restarts)
        _, _, library = spec.root.partition(":")
        kills = any(
            isinstance(fault, ServerKill) and fault.server == server for fault in spec.inject
        )
        formation = self._formation
        # With several roots, the first rank of each checks in with the previous one too.
        check_ins = spec.nranks + (self._resolved.nroots if self._resolved.nroots > 1 else 0)
        return m.ServerSetup(
            kind=kind,
            nranks=spec.nranks,
            formation=self._resolved.formation_name,
            nroots=self._resolved.nroots,
            group_roots=tuple(root[:3] for root in self._resolved.groups.roots),
            several_roots=formation.ranks_per_root > 0,
            check_in_bytes=formation.check_in.size,
            windowed=self.placement.window is not None,
            source=self._site.source_address(server),
            magic=self._magic,
            library=library or None,
            handshake_s=spec.handshake_s,
            deadline_s=spec.deadline_s,
            hop_delay_s=spec.hop_delay_s,
            compiled_keys=0 if spec.driver == "python" else spec.nranks * formations,
            record=spec.is_recorded,
            kill_at=(check_ins + 1) // 2 if kills and kind == server else None,
            workers=self._site.address_owners(self._workers),
            external=bool(spec.external_ranks),
            live=self._board is not None,
        )

    def _external_kill_at(self) -> int | None:
        """Return the number of check-ins at which to kill a server that is a foreign program, and
        so cannot end itself at the right moment. None if no such server is to be killed.
        """
        foreign = {
            "root": self.spec.root.startswith("libnccl"),
            "store": self.spec.store == "torch",
        }
        killed = any(
            isinstance(fault, ServerKill) and foreign[fault.server] for fault in self.spec.inject
        )
        return (self.spec.nranks + 1) // 2 if killed else None

    def _start_ranks(self) -> None:
        """Tell the workers, and external ranks, where the servers are. The workers' ranks start
        then.
        """
        root, store = self._ready.get("root"), self._ready.get("store")
        store_address = None if store is None else store.address
        if self._external_store is not None:
            store_address = pack_address(self._external_store)
        ids, check_in_bytes = b"", None
        if root is not None:
            ids, check_in_bytes = root.address, root.check_in_bytes
        elif self._external_root is not None:
            ids, check_in_bytes = self._external_root.pack(), self._formation.check_in.size
        own = self._resolved.nroots * UNIQUE_ID_BYTES
        start = m.Start(
            store=store_address,
            unique_ids=ids[:own],
            group_ids=ids[own:],
            check_in_bytes=check_in_bytes,
        )
        if self.spec.external_ranks:
            self._on_rendezvous(self._rendezvous(start))
        self._tell_workers(start)

    def _rendezvous(self, start: m.Start) -> Rendezvous:
        """Return what external ranks need to find the others."""
        roots = unpack_unique_ids(start.unique_ids)
        store = None if start.store is None else unpack_address(start.store)
        master = store or roots[0].root
        hosts = self.spec.host_map
        common = {
            "WORLD_SIZE": str(self.spec.nranks),
            "MASTER_ADDR": master.host,
            "MASTER_PORT": str(master.port),
        }
        return Rendezvous(
            nranks=self.spec.nranks,
            external_ranks=list(self.spec.external_ranks),
            magic=f"{roots[0].magic if roots else self._magic:#018x}",
            comm=self._comm,
            roots=[str(root.root) for root in roots],
            unique_ids=[root.pack().hex() for root in roots],
            check_in_bytes=start.check_in_bytes,
            store=None if store is None else str(store),
            environment=[
                common
                | {
                    "RANK": str(rank),
                    "LOCAL_RANK": str(hosts.beside(rank).index(rank)),
                    "LOCAL_WORLD_SIZE": str(len(hosts.beside(rank))),
                }
                for rank in self.spec.external_ranks
            ],
        )

    def _published_addresses(self) -> bytes | None:
        """Return the addresses that the workers published, in rank order; None if no record holds
        any.
        """
        if not any(gather.addresses for gather in self._resolved.plan.gathers):
            return None
        return b"".join(self._addresses[name] for name in self._workers)
