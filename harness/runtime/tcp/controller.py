"""Lead a run's processes through its stages, and return what they reported.

Messages, exits, signals and timers become events of the run's state machine, whose instructions are
carried out here. Whatever happens, no process, port or file of the run is left when `run` returns.
"""

import asyncio
import os
import secrets
import signal
from collections.abc import Callable
from contextlib import ExitStack, closing
from tempfile import mkdtemp

import numpy as np
import zmq.asyncio

from emucoll.errors import HarnessError, OverLimit
from emucoll.harness.exit_codes import WRONG
from emucoll.harness.report.live.board import current_board
from emucoll.harness.results.failures import error_from_exception
from emucoll.harness.results.storage import Rendezvous
from emucoll.harness.results.vitals import Vitals
from emucoll.harness.runtime.external.endpoints import (
    external_root,
    external_servers,
    external_store,
)
from emucoll.harness.runtime.failure.files import reject_if_disk_is_full
from emucoll.harness.runtime.failure.program import is_timeout
from emucoll.harness.runtime.failure.wrong_ring import find_wrong_end
from emucoll.harness.runtime.outcome import BringUp, Outcome, Placement
from emucoll.harness.runtime.processes.children import Process
from emucoll.harness.runtime.processes.forkserver import RUN_MODULES
from emucoll.harness.runtime.processes.hash_seeds import choose_hash_seeds, users_hash_seed
from emucoll.harness.runtime.processes.site import LocalSite, Site
from emucoll.harness.runtime.processes.supervisor import Supervisor
from emucoll.harness.runtime.ranks.coroutine_gathers import pack_scripts
from emucoll.harness.runtime.rpc import messages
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
    ProcessLoss,
    RankFailure,
    Rejection,
    Reported,
    RunStateMachine,
    Stage,
    TimeUp,
    UsageMistake,
    WorkerOverLimit,
)
from emucoll.harness.runtime.tcp.stack_poll import StackPoll
from emucoll.harness.spec.faults import ServerKill, WorkerKill
from emucoll.harness.spec.resolved import Resolved
from emucoll.loading import own_search_path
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
INTERPRETERS_START_S = 60.0
"""The deadline begins once workers with their own hash seeds have imported emucoll, which takes
each a third of a second of CPU time, or else after this many seconds.
"""
PROGRESS_REPEAT_S = 1.0
"""The seconds between two progress reports while the ranks send none."""


class Controller(Supervisor):
    """The controller of one run, whose ranks are divided according to `placement`."""

    def __init__(
        self,
        resolved: Resolved,
        placement: Placement,
        on_progress: Callable[[Controller], None],
        on_pids: Callable[[dict[str, int]], None],
        on_rendezvous: Callable[[Rendezvous], None] = lambda _: None,
        charges: dict[str, float] | None = None,
        keep_store: bool = True,
        on_output: Callable[[str], None] = lambda _: None,
    ) -> None:
        """`on_progress` is called at every progress message, and every PROGRESS_REPEAT_S seconds
        without one. `on_pids` is called when all processes run. `on_rendezvous` is called when the
        ranks start and some are external; it receives what these need to find the others.

        `charges` are the seconds of local work by phase that each rank waits instead of doing the
        work. `keep_store` is True if ranks may keep the connection to the store that the
        framework's start-up has opened. `on_output` gets each line that a program prints.
        """
        super().__init__()
        self._on_output = on_output
        self._ports_folder: str | None = None
        self._keep_store = keep_store
        self._charges = charges or {}
        self._resolved = resolved
        self._formation = resolved.plan.formation
        self._uses_engine = resolved.workload.uses_engine
        self.spec = spec = resolved.spec
        self.placement = placement
        self.outcome = Outcome(pids=self._pids, forms_ring=resolved.workload.forms_ring)

        # Servers that the user has started already get no process of this run.
        self._external_store, self._external_root = external_store(spec), external_root(spec)
        external = external_servers(spec)
        self._servers = [name for name in resolved.servers if name not in external]
        self._workers = [f"worker {index}" for index in range(len(placement.shares))]
        self.state = RunStateMachine(
            frozenset(self._workers), frozenset(self._servers), spec.restarts
        )
        self._on_progress = on_progress
        self._on_pids = on_pids
        self._on_rendezvous = on_rendezvous

        self._magic = secrets.randbits(64)
        self._comm_id = secrets.token_hex(4)
        """The handshake's magic number and the communicator's id; both are new at each restart."""
        self._workers_holding_results: set[str] = set()
        """On several hosts, the workers that are done and send their results once all are."""
        self._ready_servers: dict[str, messages.ServerReady] = {}
        self._ring_reports: dict[str, messages.RingReport] = {}
        self._interrupt_count = 0
        self.interrupted_late = False
        """True if the user interrupted the run after all was done, so that the outcome doesn't show
        it.
        """
        self._attempt = 0
        """The number of restarts so far."""

        self.stack_poll = StackPoll(
            self._workers,
            spec.nranks,
            send_request=lambda name: self._site.rpc.send(name, messages.DumpStacks()),
            interrupt=lambda name: self._processes[name].signal(signal.SIGURG),
        )
        self.outcome.stacks = self.stack_poll.reports
        self._live_board = current_board()
        kills_third_party_server = any(
            isinstance(fault, ServerKill) and self._is_third_party(fault.server)
            for fault in spec.inject
        )
        self._kill_at_check_ins = (spec.nranks + 1) // 2 if kills_third_party_server else None
        """The number of check-ins at which the controller kills libnccl's root or PyTorch's store
        (fault injection): half of the ranks, or None for never. emucoll's own kill themselves.
        """

    # -- the run as a whole

    async def run(self, site: Site | None = None) -> Outcome:
        """Run to the end on `site`, or on this machine, and return the outcome, which also
        describes any failure within the run.

        Raises HarnessError if the run cannot begin.
        """
        with self._catch_signals() as signals, ExitStack() as stack:
            if site is None and self._resolved.workload.user_modules:
                from emucoll.harness.runtime.private_files.runs import sharing_layer

                folder = stack.enter_context(sharing_layer(self.outcome.files))
                self._ports_folder = mkdtemp(dir=folder)
            if site is None:
                context = stack.enter_context(zmq.asyncio.Context())
                local = LocalSite(context, self.spec.bind, self.spec.ip, RUN_MODULES)
                site = stack.enter_context(closing(local))
            self._site = site
            start_s = INTERPRETERS_START_S if self._hash_seeds() else 0.0
            await self._supervise(start_s + self.spec.deadline_s)
        reject_if_disk_is_full(self.outcome)
        # Signals that were recorded but not counted came too late for the event loop.
        self.interrupted_late |= len(signals) > self._interrupt_count
        return self.outcome

    async def _launch(self) -> None:
        """Start the servers and workers. A failure becomes an event of the run."""
        self._create_task(self._repeat_progress())
        try:
            names = [*self._servers, *self._workers]
            await self._start_processes(names, self._uses_engine, self._hash_seeds())
        except HarnessError as error:
            if not self._stopping:  # otherwise the start was cancelled on purpose
                self._handle_event(HarnessFailure(str(error)))
            return
        if not self._stopping:
            self._on_pids(self.outcome.pids)

    def _hash_seeds(self) -> dict[str, int]:
        """Return the workers' seeds by name. Built-in algorithms need none, which saves imports."""
        if not self._resolved.workload.user_modules:
            return {}
        if (fixed := users_hash_seed()) is not None:  # other hosts may not inherit the variable
            return dict.fromkeys(self._workers, fixed)
        seeds = choose_hash_seeds(self.spec.seed, len(self._workers))
        return dict(zip(self._workers, seeds, strict=True))

    def _on_start(self, process: Process) -> None:
        self._report_if_joined(process.name)

    def _report_if_joined(self, name: str) -> None:
        """Report a process as joined once both its `Hello` and its process id have arrived, in
        either order. Otherwise a short run could be over before the process is known here, and
        nothing would stop it.
        """
        if self._site.rpc.is_registered(name) and name in self._processes:
            self._handle_event(Joined(name))
            if self.state.stage is Stage.PREPARING and self._hash_seeds():  # it was the last
                self._call_later(self.spec.deadline_s, self._on_deadline)

    async def _shut_down(self) -> None:
        """Wait until every process has stopped, and kill those that take too long. Then record in
        the outcome what unexpected clients have sent to the controller.
        """
        self.stack_poll.finish()
        timeout_s = STOP_TIMEOUT_S + STOP_S_PER_RANK * self.spec.nranks
        if self._is_interrupted_or_host_lost():
            timeout_s = INTERRUPTED_STOP_S
        killed = await self._wait_for_exits(timeout_s)
        if not self._is_interrupted_or_host_lost():  # otherwise it is not the processes' fault
            self.outcome.killed += killed
        self.outcome.ignored_messages = self._site.rpc.ignored_messages
        self.outcome.rejected_connections = self._site.rpc.rejected_connections

    def _is_interrupted_or_host_lost(self) -> bool:
        return isinstance(self.state.failure, Interruption | HostLoss)

    # -- messages, exits and signals

    def _on_interrupt(self) -> None:
        """End the run because of a signal. A second signal kills all processes at once."""
        self._interrupt_count += 1
        self.interrupted_late = self.state.stage is Stage.DONE  # the outcome is final by then
        if self._interrupt_count > 1:
            for process in self._processes.values():
                process.kill()
        self._handle_event(Interrupted())

    def _on_deadline(self) -> None:
        self._handle_event(DeadlineReached())

    async def _watch_exit(self, process: Process) -> None:
        """Wait until the process has ended, and report an exit that was not expected. The loss of
        the fork server or of a host, which ends many, is reported in its place.
        """
        code = await process.wait()
        if self._stopping:
            # Exits are expected now, except that of a server whose report is still awaited.
            await asyncio.sleep(GRACE_S)  # the report may be on its way
            owes_report = process.name in self._servers and process.name not in self.outcome.servers
            is_report_awaited = owes_report and self.state.stage is Stage.CLOSING
            if not is_report_awaited:
                return
        loss = self._site.common_loss(self.outcome.pids)
        self._handle_event(loss or ProcessLoss(process.name, code, process.output_tail()))

    async def _repeat_progress(self) -> None:
        """Report progress regularly. Ranks that wait send no progress, but the user should see
        where they wait.
        """
        while True:
            await asyncio.sleep(PROGRESS_REPEAT_S)
            if self.outcome.progress:
                self._on_progress(self)

    def _on_message(self, name: str, message: messages.AnyMessage) -> None:
        """Keep what a process reports, and turn it into an event of the run."""
        match message:
            case messages.Hello(protocol=messages.PROTOCOL):  # it speaks our version
                self.outcome.loop = message.loop
                self._report_if_joined(name)
            case messages.Hello():
                reason = (
                    f"{name} on {message.host} speaks protocol {message.protocol}, "
                    f"not {messages.PROTOCOL}. Install the same version of emucoll on all hosts."
                )
                self._handle_event(HarnessFailure(reason))
            case messages.Prepared():
                self._handle_event(IsReady(name))
            case messages.ServerReady():
                self._ready_servers[name] = message
                if message.check_in_bytes is not None:
                    self.outcome.check_in_bytes = message.check_in_bytes
                if message.version:
                    self.outcome.server_versions[name] = message.version
                self._handle_event(IsReady(name))
            case messages.Progress():
                self._handle_progress(name, message)
            case messages.Listening():
                host = self.spec.host_map.beside(message.rank)
                for worker, share in zip(self._workers, self.placement.shares, strict=True):
                    if worker != name and share.start < host.stop and host.start < share.stop:
                        self._site.rpc.send(worker, message)
            case messages.RingReport():
                self._ring_reports[name] = message
                self._check_ring()
            case messages.Formed():  # all ranks of this worker have their place in the ring
                self.outcome.formed_s[name] = message.seconds
                self.outcome.formation_s = max(self.outcome.formation_s or 0.0, message.seconds)
                self._handle_event(AllFormed(name))
            case messages.Done():
                # On several hosts no results may load the network until all ranks have finished.
                self._workers_holding_results.add(name)
                if len(self._workers_holding_results) == len(self._workers):
                    self._workers_holding_results.clear()
                    self._send_to_workers(messages.Collect())
            case messages.Finished():
                self.outcome.finished[name] = message
                self._handle_event(AllGathered(name))
            case messages.ServerReport():
                self.outcome.servers[name] = message
                self._handle_event(Reported(name))
            case messages.RankStacks():
                self.stack_poll.add(name, message)
            case Vitals() if self._live_board is not None:
                self._live_board.post_vitals(name, message)
            # The next three answer `Dump`, which is sent when a run hangs.
            case messages.StuckKeys():
                self.outcome.stuck_keys = message.keys
            case messages.RootStall():
                self.outcome.held_up = message
            case messages.WaitingRanks():
                self.outcome.waiting[name] = message
                self._handle_event(Reported(name))
            case messages.Printed():
                self._on_output(message.line)
            case messages.RankFailed():
                has_timed_out = self._resolved.workload.makes_own_calls and is_timeout(message)
                if has_timed_out and not self.state.failure:
                    self.stack_poll.start()  # the answers come while further failures are awaited
                self._handle_event(RankFailure(name, message))
            case messages.LimitExceeded():
                error = OverLimit(message.need, message.line, message.limit)
                self._handle_event(WorkerOverLimit(error_from_exception(error)))
            case messages.Broken():
                failure = UsageMistake if message.kind == "usage" else HarnessFailure
                self._handle_event(failure(message.what))
            case _:
                self._site.rpc.ignored_messages += 1

    def _check_ring(self) -> None:
        """Fail the run if all workers have reported their part of the ring, and it is wrong."""
        if len(self._ring_reports) < len(self._workers):
            return
        reports = [self._ring_reports[name] for name in self._workers]
        if (error := find_wrong_end(reports, self.spec.nranks)) is not None:
            self._handle_event(Rejection(error, WRONG))

    def _handle_progress(self, name: str, progress: messages.Progress) -> None:
        """Keep and show a worker's progress. If libnccl's root or PyTorch's store is to be killed
        (fault injection), do so once enough ranks have checked in.
        """
        self.outcome.progress[name] = progress
        checked_in = (report.checked_in for report in self.outcome.progress.values())
        if self._kill_at_check_ins is not None and sum(checked_in) >= self._kill_at_check_ins:
            self._kill_at_check_ins = None  # kill only once
            for fault in self.spec.inject:
                if isinstance(fault, ServerKill):
                    self._processes[fault.server].kill()
        self._on_progress(self)

    # -- events and instructions

    def _handle_event(self, event: Event) -> None:
        """Pass an event to the state machine, and carry out the instructions that it returns."""
        # The outcome names the last stage in which the ranks worked: where the run ended or failed.
        if self.state.stage not in (Stage.DIAGNOSING, Stage.DONE):
            self.outcome.stage = self.state.stage
        for instruction in self.state.handle(event):
            self._carry_out(instruction)
        self.outcome.failure = self.state.failure

    def _carry_out(self, instruction: Instruction) -> None:
        """Carry out one instruction of the state machine."""
        match instruction:
            case Instruction.SETUP_ALL:
                self._send_setups()
            case Instruction.RESTART:
                self._restart()
            case Instruction.START:
                self._start_ranks()
            case Instruction.SEND_RECORDS:  # what workers verify the AllGathers' data against
                self._send_records()
            case Instruction.BEGIN:  # the AllGathers
                self._send_to_workers(messages.Begin())
                self._on_progress(self)  # the time left is counted from here
            case Instruction.DUMP:  # the run hangs: ask everyone what they wait for
                self._site.rpc.send_to_all(self._servers, messages.Dump())
                # The run ends once all workers have answered `Dump`, so stacks are requested first.
                self.stack_poll.start()
                self._send_to_workers(messages.Dump())
            case Instruction.WAIT_GRACE:  # for further failures, before one is blamed
                self._call_later(GRACE_S, self._handle_event, TimeUp())
            case Instruction.WAIT_DUMP:
                timeout_s = DUMP_TIMEOUT_S + self.stack_poll.extra_s
                self._call_later(timeout_s, self._handle_event, TimeUp())
            case Instruction.STOP_ALL:
                self._stop_processes()
            case Instruction.CONCLUDE:
                self._done.set()

    def _restart(self) -> None:
        """Bring all ranks up again in the same processes, with a new communicator and new roots."""
        outcome = self.outcome
        outcome.earlier.append(BringUp(outcome.formation_s, list(outcome.finished.values())))
        outcome.formation_s = None
        outcome.finished, outcome.progress, outcome.waiting = {}, {}, {}
        self._ring_reports = {}
        self._attempt += 1
        self._magic, self._comm_id = secrets.randbits(64), secrets.token_hex(4)
        self._send_setups()

    def _send_to_workers(self, message: messages.AnyMessage) -> None:
        self._site.rpc.send_to_all(self._workers, message)

    def _send_setups(self) -> None:
        """Send every server and worker its setup."""
        spec = self.spec
        for server in self._servers:
            self._site.rpc.send(server, self._server_setup(server))
        # A start window limits how many ranks of a worker form the ring at once. Only a run on
        # several hosts has a different one for each worker.
        windows = self.placement.windows or [self.placement.window] * len(self._workers)
        workers_to_kill = {fault.worker for fault in spec.inject if isinstance(fault, WorkerKill)}
        for index, name in enumerate(self._workers):
            ranks = self.placement.shares[index]
            setup = messages.Setup(
                spec=spec,
                first=ranks.start,
                count=len(ranks),
                source=self._site.source_address(name),
                window=windows[index],
                workers=len(self._workers),
                magic=self._magic,
                comm=self._comm_id,
                report_check_ins=self._kill_at_check_ins is not None,
                kill_at_first_block=index in workers_to_kill,
                folder=os.getcwd(),
                search_path=own_search_path(),
                keep_store=self._keep_store,
                attempt=self._attempt,
                charges=self._charges,
                record=spec.is_recorded,
                live=self._live_board is not None,
                ports_folder=self._ports_folder,
                scripts=pack_scripts(self._resolved.plan.gathers, spec.nranks, ranks),
            )
            self._site.rpc.send(name, setup)

    def _server_setup(self, server: str) -> messages.ServerSetup:
        """Return the setup of the root or the store."""
        spec = self.spec
        # A rank sets one key for each ring that it forms: that of all ranks and one for each kind
        # of process group, and all of them again at each restart.
        keys_per_rank = (1 + len(spec.groups)) * (1 + spec.restarts)
        _, _, library = spec.root.partition(":")  # --root libnccl:PATH
        is_killed = any(
            isinstance(fault, ServerKill) and fault.server == server for fault in spec.inject
        )
        formation = self._formation
        # With several roots, the first rank of each checks in with the previous one too.
        check_ins = spec.nranks + (self._resolved.nroots if self._resolved.nroots > 1 else 0)
        if server == "store":
            check_ins //= self._resolved.plan.ranks_per_store_client(spec.ranks_per_host)
        # The controller kills libnccl's root and PyTorch's store; emucoll's own kill themselves.
        kills_itself = is_killed and not self._is_third_party(server)
        return messages.ServerSetup(
            kind=self._server_kind(server),
            nranks=spec.nranks,
            formation=self._resolved.formation_name,
            nroots=self._resolved.nroots,
            # Each root as: the group's size, the root's index, the group's number of roots.
            group_roots=tuple(root[:3] for root in self._resolved.groups.roots),
            several_roots=formation.ranks_per_root > 0,
            check_in_bytes=formation.check_in.size,
            windowed=self.placement.window is not None,
            source=self._site.source_address(server),
            library=library or None,
            handshake_s=spec.handshake_s,
            deadline_s=spec.deadline_s,
            hop_delay_s=spec.hop_delay_s,
            compiled_keys=spec.nranks * keys_per_rank if self._uses_engine else 0,
            record=spec.is_recorded,
            kill_at=max(1, (check_ins + 1) // 2) if kills_itself else None,  # halfway through
            workers=self._site.address_owners(self._workers),
            external=bool(spec.external_ranks),
            live=self._live_board is not None,
        )

    def _server_kind(self, server: str) -> str:
        """Return what serves as the "root" or the "store": "libnccl", "torch", or the server's
        own name for emucoll's implementation.
        """
        if server == "root" and self.spec.root.startswith("libnccl"):
            return "libnccl"
        return "torch" if server == "store" and self.spec.store == "torch" else server

    def _is_third_party(self, server: str) -> bool:
        """Return whether the "root" is libnccl's, or the "store" PyTorch's."""
        return self._server_kind(server) in ("libnccl", "torch")

    def _start_ranks(self) -> None:
        """Send the servers' addresses to the workers, whose ranks then start, and publish them for
        external ranks.
        """
        root, store = self._ready_servers.get("root"), self._ready_servers.get("store")
        # Each server was started by this run, or beforehand by the user (external), or not at all.
        store_address = None if store is None else store.address
        if self._external_store is not None:
            store_address = pack_address(self._external_store)
        ids, check_in_bytes = b"", None
        if root is not None:
            # The roots report their NCCL unique ids, one after another, as their address.
            ids, check_in_bytes = root.address, root.check_in_bytes
        elif self._external_root is not None:
            ids, check_in_bytes = self._external_root.pack(), self._formation.check_in.size
        # The unique ids of the world communicator come first, then those of process groups.
        world_bytes = self._resolved.nroots * UNIQUE_ID_BYTES
        start = messages.Start(
            store=store_address,
            unique_ids=ids[:world_bytes],
            group_ids=ids[world_bytes:],
            check_in_bytes=check_in_bytes,
        )
        if self.spec.external_ranks:
            self._on_rendezvous(self._rendezvous(start))
        self._send_to_workers(start)

    def _rendezvous(self, start: messages.Start) -> Rendezvous:
        """Return what external ranks (other programs that take part as ranks) need to find the
        others: the servers' addresses, and for each the environment that torchrun would set.
        """
        roots = unpack_unique_ids(start.unique_ids)
        store = None if start.store is None else unpack_address(start.store)
        master = store or roots[0].root
        magic = roots[0].magic if roots else self._magic  # a unique id brings its own
        ranks_on_same_host = self.spec.host_map.beside
        shared_variables = {
            "WORLD_SIZE": str(self.spec.nranks),
            "MASTER_ADDR": master.host,
            "MASTER_PORT": str(master.port),
        }
        return Rendezvous(
            nranks=self.spec.nranks,
            external_ranks=list(self.spec.external_ranks),
            magic=f"{magic:#018x}",
            comm=self._comm_id,
            roots=[str(root.root) for root in roots],
            unique_ids=[root.pack().hex() for root in roots],
            check_in_bytes=start.check_in_bytes,
            store=None if store is None else str(store),
            environment=[
                shared_variables
                | {
                    "RANK": str(rank),
                    "LOCAL_RANK": str(ranks_on_same_host(rank).index(rank)),
                    "LOCAL_WORLD_SIZE": str(len(ranks_on_same_host(rank))),
                }
                for rank in self.spec.external_ranks
            ],
        )

    def _send_records(self) -> None:
        """Send the workers the addresses that their ranks will receive in AllGathers."""
        n, shares, addresses = self.spec.nranks, self.placement.shares, self._published_addresses()
        plan = self._resolved.plan
        gathers = [gather for gather in plan.gathers if gather.addresses]
        reach = max((max(gather.knows(n, self.spec.steps)) for gather in gathers), default=0)
        if addresses is None or plan.has_own_lookup or reach * len(shares) >= n // 2:
            self._site.send_records(messages.Records(addresses=addresses), self._workers)
            return
        # After a few steps a rank knows only its neighbours. All addresses would be a fifth of a
        # worker's memory in a run of 262,144 ranks.
        rows = np.frombuffer(addresses, np.uint8).reshape(n, -1)
        for name, share in zip(self._workers, shares, strict=True):
            ranks = np.arange(share.start - reach, share.stop + reach) % n
            records = messages.Records(addresses=rows[ranks].tobytes(), first_rank=int(ranks[0]))
            self._site.rpc.send(name, records)

    def _published_addresses(self) -> bytes | None:
        """Return the packed addresses of all ranks' listeners, in rank order; None if neither an
        AllGather of the plan nor its formation provides addresses.
        """
        plan = self._resolved.plan
        if not (plan.has_own_lookup or any(gather.addresses for gather in plan.gathers)):
            return None
        return b"".join(self._ring_reports[name].addresses for name in self._workers)
