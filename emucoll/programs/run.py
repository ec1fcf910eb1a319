"""Runs a program on the ranks of one worker, or of one simulation."""

import asyncio
import gc
import inspect
import random
import traceback
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from emucoll.errors import EmucollError, UsageError
from emucoll.parameters import split_name
from emucoll.programs.calls import RETURN, CallSite
from emucoll.programs.coroutines import run_main
from emucoll.programs.emulation import emulate
from emucoll.programs.environment import divert_stdout, show_line
from emucoll.programs.green import GreenThread, handle_signal, run_thread
from emucoll.programs.ports import SimulatedPorts
from emucoll.programs.process import EmulatedProcess, Shared
from emucoll.programs.program import PROGRAM, Program
from emucoll.programs.store import LateStore, TCPStore
from emucoll.programs.store_connection import StoreConnection
from emucoll.programs.termination import exit_in_order, is_way_of_leaving
from emucoll.programs.threads import call_program, has_threads_to_join
from emucoll.programs.watchdog import watch
from emucoll.rank import Rank
from emucoll.source_files import is_users_file


class ProgramRun:
    """One run of a program. Until it is closed, this process is patched for its ranks."""

    def __init__(self, program: Program, shared: Shared, seed: int) -> None:
        """`seed` seeds the module `random` in virtual time, so that the run replays."""
        self.program, self.shared = program, shared
        self.exits: dict[str, int] = {}
        """The number of ranks that have exited with status 0 instead of returning, by line."""
        self._import_s = 0.0
        """The CPU time of an import that the ranks share. It counts for each of them."""
        if program.modules.copied_because is not None:
            shared.copied_modules = program.modules
        elif shared.is_virtual and not shared.is_profiled:
            self._import_s = program.modules.import_s
        self._patches = emulate(program.path)
        self._patches.enter_context(watch(shared))
        if shared.is_virtual:
            self._patches.callback(random.setstate, random.getstate())
            random.seed(seed)
            divert_stdout(self._patches)
        self.returned: dict[int, object] = {}
        """What each rank has returned. It is kept only in runs with faults or an invariant."""
        self._processes: dict[int, EmulatedProcess] = {}
        """The present process of each rank that a fault has stopped or may stop."""
        self._pauses: Counter[EmulatedProcess] = Counter()

    async def run(self, rank: Rank) -> None:
        """Call the program on one rank, and raise what it raises. The threads, tasks and servers
        that it starts go on until `finish`, as they would in a process that goes on to train.
        """
        may_be_stopped = self.shared.on_call is not None
        process = self.process_of(rank) if may_be_stopped else EmulatedProcess(rank, self.shared)
        arguments = rank.rank, self.shared.job.nranks
        call: tuple[Any, ...]
        result = None
        try:
            with rank.span(PROGRAM):
                try:
                    main = self.program.function
                    if self.shared.copied_modules is not None:
                        main, process.modules = self._call_own_copy, {}
                    if self.program.is_async:
                        call = run_main, process, main
                    elif self.shared.reopen_store is not None:
                        call = main, LateStore(process)
                    else:
                        with rank.span(f"{PROGRAM}.connect", peer="store"):
                            call = main, TCPStore(await StoreConnection.open(process))
                    if may_be_stopped:
                        call = self._call_until_exit, process, *call
                    thread = GreenThread(process)
                    thread.uncharged_s = self._import_s
                    self.shared.cpu_s[rank.rank] += self._import_s
                    result = await run_thread(thread, call_program, *call, *arguments)
                    _check_result(self.program, result)
                except SystemExit as exit_request:
                    self._note_exit(exit_request)
            rank.phase = rank.trace.phase(PROGRAM)  # for what it has left running
            if may_be_stopped:
                self.returned[rank.rank] = result
        except Exception as error:
            self._mention_real_sockets(error)
            raise
        finally:
            if process.partial_line and not process.is_dead:
                show_line(process, process.partial_line)

    def _call_until_exit(self, process: EmulatedProcess, *call: Any) -> object:
        """A rank that has got SIGTERM leaves the job when its program ends, without a result."""
        result = None
        try:
            result = self._call_and_announce_return(process, *call)
        except BaseException as error:
            if process.end is None or not is_way_of_leaving(error):
                raise
            if isinstance(error, Exception):
                last = traceback.extract_tb(error.__traceback__)[-1]
                self.shared.usage.exit_errors.add(f"{last.filename}:{last.lineno}")
        if process.end is not None:
            exit_in_order(process)
        self.shared.usage.leaves_threads |= has_threads_to_join(process)
        return result

    def _call_and_announce_return(
        self, process: EmulatedProcess, main: Callable[..., object], *arguments: object
    ) -> object:
        """A rank may also crash after its last call, when its writes are done but it is not."""
        result = main(*arguments)
        function = inspect.unwrap(self.program.function)
        code = getattr(function, "__code__", call_program.__code__)
        if (
            on_end := process.observe_call(CallSite(code, code.co_firstlineno, RETURN))
        ) is not None:
            on_end(result)
        handle_signal(process)
        return result

    def _call_own_copy(self, *arguments: object) -> object:
        objects_before, turns_before = gc.get_count()[0], self.shared.turns
        module = self.program.modules.import_root()
        if self.shared.turns == turns_before:  # or other ranks have run meanwhile
            self.shared.imported_objects += gc.get_count()[0] - objects_before
        path, keywords = split_name(self.program.path)
        return getattr(module, path.partition(":")[2])(*arguments, **keywords)

    def _mention_real_sockets(self, error: Exception) -> None:
        """A failed run has no warnings about its calls, but this one may explain the failure."""
        for site in self.shared.calls.sites:
            if site.operation == "socket":
                error.add_note(
                    f"The program uses a real socket at {site.code.co_filename}:{site.line}. While "
                    "one waits to connect or to send, no other thread or rank of its worker runs."
                )
                return

    def _note_exit(self, request: SystemExit) -> None:
        """Count a rank that has exited successfully. Raises `request` for any other status."""
        if request.code not in (None, 0):
            raise request
        frames = traceback.extract_tb(request.__traceback__)
        frame = next((frame for frame in frames[::-1] if is_users_file(frame.filename)), frames[-1])
        place = f"{frame.filename}:{frame.lineno}"
        self.exits[place] = self.exits.get(place, 0) + 1

    async def finish(self) -> None:
        """End what the ranks have left running, once all ranks of the run have returned, and wait
        until the store has counted all their requests.
        """
        # These report unretrieved exceptions, which are ignored once `stop` has set `is_ending`.
        for callback in self.shared.before_end:
            callback()
        await self.stop()
        for connection in self.shared.connections:
            with suppress(EmucollError):  # the program has broken this connection
                await connection.settle()

    def process_of(self, rank: Rank) -> EmulatedProcess:
        """Return the present process of a rank in a run with faults."""
        if rank.rank not in self._processes:
            self._processes[rank.rank] = EmulatedProcess(rank, self.shared)
        return self._processes[rank.rank]

    def crash(self, rank: Rank) -> None:
        """End a rank's process, so that none of its threads runs another line."""
        process = self.process_of(rank)
        process.is_dead, process.resumption = True, asyncio.Event()
        for task in self.shared.tasks:
            if task.get_coro().rank is rank:  # type: ignore[attr-defined]
                task.cancel()
        assert isinstance(self.shared.ports, SimulatedPorts)
        self.shared.ports.release_all(rank.rank)

    def replace_process(self, rank: Rank) -> None:
        """Give a rank that has crashed a new process, for the next call of `run`."""
        restarts = self.process_of(rank).restarts + 1
        self._processes[rank.rank] = EmulatedProcess(rank, self.shared, restarts)
        self.returned.pop(rank.rank, None)
        rank.youngest = None  # the spans of the old process never end

    def pause(self, rank: Rank) -> Callable[[], None]:
        """Stop all threads of a rank, as SIGSTOP does. Return the function that resumes them."""
        process = self.process_of(rank)
        resumption = process.resumption = process.resumption or asyncio.Event()
        self._pauses[process] += 1

        def resume() -> None:
            self._pauses[process] -= 1
            if not self._pauses[process] and not process.is_dead:
                process.resumption = None
                resumption.set()

        return resume

    async def stop(self) -> None:
        """End the threads and tasks that the ranks have started."""
        self.shared.is_ending = True
        # A thread's cleanup may start further threads, so repeat until none is left.
        while tasks := list(self.shared.tasks):
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            for task in tasks:
                self.shared.forget_task(task)

    def close(self) -> None:
        """Undo the patches."""
        self.shared.is_ending = True
        self._patches.close()


def _check_result(program: Program, result: object) -> None:
    """Raise UsageError if a plain function has only made a coroutine, which would never run."""
    if inspect.iscoroutine(result):
        result.close()
        raise UsageError(
            f"program {program.path} returned a coroutine. Write it as `async def` with the "
            "arguments (rank, world_size), and await the coroutine there."
        )
