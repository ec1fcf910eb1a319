"""What a rank of a program has in place of an operating system's process."""

import asyncio
import gc
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import ContextVar
from dataclasses import dataclass, field
from socket import socket
from time import perf_counter, thread_time
from typing import Any, ClassVar, Protocol, TypeAlias
from weakref import WeakKeyDictionary, ref

from emucoll.hosts import HostMap
from emucoll.imports.copies import Copies, UsersModules
from emucoll.net.waits import DirectTask
from emucoll.programs.calls import CallLog, CallSite
from emucoll.programs.ports import PortTable
from emucoll.programs.usage import Usage
from emucoll.rank import Job, Rank
from emucoll.trace import LONG_STRETCH_S, Metered

Callback: TypeAlias = Callable[..., object]
CallObserver: TypeAlias = Callable[
    ["EmulatedProcess", CallSite, tuple[object, ...]], Callable[[object], None] | None
]
CURRENT: ContextVar[EmulatedProcess | None] = ContextVar("emulated process", default=None)
"""The rank whose code is running. Greenlets, tasks and callbacks each have their own value."""
COLLECT_AFTER_OBJECTS = 200_000
"""The number of new objects after which those in cycles are freed. The automatic collector is off
in emucoll's processes, but a user's code may leave cycles at every step.
"""
_OBJECTS_PER_CALL = 10
"""About how many objects a rank holds while it waits in a call. Searching these would be futile."""


class Stopped(BaseException):
    """emucoll has stopped a rank. A program's `except Exception` must not hide that."""


class NotEmulated(Stopped):
    """A program has called something that cannot work among ranks that share a process."""

    def __init__(self, name: str, advice: str) -> None:
        super().__init__(f"{name} cannot be emulated: {advice}")


class Connection(Protocol):
    """Something that a rank holds open until all ranks have returned."""

    async def settle(self) -> None:
        """Wait until the other side has counted all that was sent."""


@dataclass(kw_only=True, eq=False, slots=True)
class Shared:
    """What the ranks of one worker, or of one simulation, have in common."""

    is_profiled: ClassVar[bool] = False
    """Whether a profile measures what the ranks compute, by its own means."""
    job: Job
    hosts: HostMap
    is_virtual: bool
    on_failure: Callable[[Rank, BaseException], None]
    """Ends the run because of an exception in any thread or task of a rank."""
    on_output: Callable[[str], None]
    """Shows a line that a rank has printed."""
    occupy_cpu: Callable[[Rank, float], Awaitable[None]] | None = None
    """Charges the CPU seconds of a rank's own code as virtual time; None if they are not charged.
    """
    min_charged_s: float = 20e-6
    """CPU time is collected until there is this much, since charging it costs an event."""
    on_timer: Callable[[float, Callback], tuple[float, Callback]] | None = None
    """Gets the delay and the callback of each timer of a rank's loop, and returns those to use."""
    on_call: CallObserver | None = None
    """Called in a rank's thread before each call of the store or the network, with its arguments.
    It may return a function that is to get the call's result or exception. It is set only in runs
    with faults.
    """
    make_connection: Callable[..., Any] | None = None
    """Makes a rank's connection to the store from its channel, if that is not an ordinary one."""
    store_owner: int | None = None
    """The rank that has opened the store with `is_master=True`."""
    store_server: ref[Any] | None = None
    """What that rank's stores hold for as long as they serve."""
    on_server_freed: Callable[[EmulatedProcess], None] | None = None
    """Learns that the program has let go of the last of these stores, in runs with faults."""
    reopen_store: Callable[[], Awaitable[None]] | None = None
    """Starts a new store. It is set while the store has ended with that rank."""
    sends_signals: bool = False
    """Whether a fault may have to interrupt a sleep."""
    copied_modules: UsersModules | None = None
    """The user's modules, if each rank imports them for itself."""
    imported_objects: int = 0
    """The objects that these imports have made since the last collection. They are no garbage."""
    usage: Usage = field(default_factory=Usage)
    sockets: WeakKeyDictionary[socket, EmulatedProcess] = field(default_factory=WeakKeyDictionary)
    """The plain sockets of a run with faults."""
    transports: WeakKeyDictionary[Any, None] = field(default_factory=WeakKeyDictionary)
    """The connections of asyncio code in such a run, in the order in which they were made."""
    socket_ports: set[int] = field(default_factory=set)
    """The ports at which such sockets listen."""
    ports: PortTable | None = None
    """Where the servers of asyncio code are; None on several hosts."""
    intra_host_delay_s: float | None = None
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)
    """The worker's event loop. While a rank runs one of its own, that is the running one."""
    before_end: list[Callable[[], None]] = field(default_factory=list)
    """What is to be called once all ranks have returned."""
    full_queues: list[tuple[int, int, int]] = field(default_factory=list)
    """The rank, backlog and dropped requests of each real listener whose queue was full."""
    calls: CallLog = field(default_factory=CallLog)
    connections: list[Connection] = field(default_factory=list)
    tasks: dict[asyncio.Future[Any], None] = field(default_factory=dict)
    """The threads and tasks that ranks have started, and that have not ended. They are ended in the
    order of their start, so that a run replays.
    """
    is_ending: bool = False
    cpu_s: defaultdict[int, float] = field(default_factory=lambda: defaultdict(float))
    """The measured CPU time of each rank's own code."""
    turns: int = 0
    """How often a rank has started or stopped running. The watchdog uses it to detect progress."""
    last_turn_cpu_s: float = 0.0
    greetings: int = 0
    pings: int = 0
    """How many connections to the store were opened, and how many PINGs were sent after the
    program's end. That traffic is emucoll's, and is taken out of the counts.
    """
    printed_lines: int = 0
    _turn_began_s: float = 0.0
    _next_reading_s: float = 0.0
    _cpu_behind_s: float = 0.0
    """How far the CPU clock was behind the monotonic one when it was last read."""

    def forget_task(self, task: asyncio.Future[Any]) -> None:
        """Remove a task that has ended from `tasks`."""
        self.tasks.pop(task, None)

    def begin_turn(self, rank: Rank) -> None:
        """Note that a rank's own code is about to run."""
        self.turns += 1
        self._turn_began_s = perf_counter()
        if self._turn_began_s > self._next_reading_s:
            held = _OBJECTS_PER_CALL * rank.trace.count + self.imported_objects
            if gc.get_count()[0] > COLLECT_AFTER_OBJECTS + held:
                self.imported_objects = 0
                gc.collect(0)  # only the youngest generation, so that no object is searched twice
            cpu_s = thread_time()
            self._turn_began_s = perf_counter()
            self._cpu_behind_s = self._turn_began_s - cpu_s
            self._next_reading_s = self._turn_began_s + LONG_STRETCH_S

    def turn_cpu_s(self) -> float:
        """Return the CPU time of the present turn so far.

        Reading the CPU clock is a system call that takes longer than most turns. So a short turn is
        timed by the monotonic clock: it cannot have slept or lost its core for long.
        """
        elapsed_s = perf_counter() - self._turn_began_s
        if elapsed_s < LONG_STRETCH_S:
            return elapsed_s
        began_cpu_s = self._turn_began_s - self._cpu_behind_s
        return max(0.0, thread_time() - began_cpu_s)

    def exclude_from_turn(self, cpu_s: float) -> None:
        """Leave CPU time that emucoll has just spent out of the present turn."""
        self._turn_began_s += cpu_s

    def ahead_s(self) -> float:
        """Return the CPU time of the present turn, if that is yet to pass as virtual time."""
        return 0.0 if self.occupy_cpu is None else self.turn_cpu_s()

    def end_turn(self, rank: Rank) -> float:
        """Note that the rank has begun to wait, and return the CPU seconds of its turn."""
        self.turns += 1
        self.last_turn_cpu_s = used_s = self.turn_cpu_s()
        self.cpu_s[rank.rank] += used_s
        return used_s


class EmulatedProcess:
    """One rank of a program."""

    __slots__ = (
        "end",
        "environment",
        "handles_sigterm",
        "interrupt",
        "is_dead",
        "main_thread",
        "modules",
        "partial_line",
        "pending_signal",
        "private",
        "rank",
        "restarts",
        "resumption",
        "shared",
    )

    def __init__(self, rank: Rank, shared: Shared, restarts: int = 0) -> None:
        self.rank, self.shared = rank, shared
        self.restarts = restarts
        """The number of processes that this rank has had before."""
        self.resumption: asyncio.Event | None = None
        """What the threads wait for while a fault has stopped the process."""
        self.is_dead = False
        self.handles_sigterm = False
        self.pending_signal: Callable[[], None] | None = None
        """Runs the handler of a signal that has come from outside."""
        self.interrupt: Callable[[], None] | None = None
        """Ends the main thread's present wait, if a signal would."""
        self.end: Callable[[], Awaitable[None]] | None = None
        """Ends the process. It is set once SIGTERM has come."""
        self.environment: dict[str, str | None] | None = None
        """The variables that the rank has set, or deleted (None)."""
        self.main_thread: Any = None
        """What `threading.main_thread` returns, once it has been asked for."""
        self.modules: Copies | None = None
        """The rank's own copies of modules, which are in `sys.modules` while it runs."""
        self.partial_line = ""
        """What the rank has printed since its last line break."""
        self.private: dict[object, Any] | None = None

    @property
    def host(self) -> int:
        """The number of the rank's emulated host."""
        return self.shared.hosts.host_of(self.rank.rank)

    @property
    def main_ident(self) -> int:
        """What `threading.get_ident` returns in the rank's main thread."""
        return id(self)

    def own(self, key: object, make: Callable[[], Any]) -> Any:
        """Return this rank's own instance of something that is global in a real process."""
        if self.private is None:
            self.private = {}
        if key not in self.private:
            self.private[key] = make()
        return self.private[key]

    def start_task(self, coroutine: Coroutine[Any, Any, None]) -> DirectTask:
        """Run a coroutine of emucoll's for this rank, until all ranks have returned."""
        task = DirectTask(Metered(coroutine, self.rank), self.shared.loop)
        self.shared.tasks[task] = None
        task.add_done_callback(self.shared.forget_task)
        return task

    def observe_call(self, site: CallSite, *arguments: object) -> Callable[[object], None] | None:
        """Announce a call of the store or the network, which is where a fault may strike."""
        on_call = self.shared.on_call
        return None if on_call is None else on_call(self, site, arguments)

    async def until_resumed(self) -> None:
        """Wait for as long as the process is paused. For a dead one, that is for ever."""
        while self.resumption is not None:
            await self.resumption.wait()

    def fail(self, error: BaseException) -> None:
        """End the run because of an exception in this rank, unless it is ending already."""
        if not self.shared.is_ending and not self.is_dead:
            self.shared.on_failure(self.rank, error)
