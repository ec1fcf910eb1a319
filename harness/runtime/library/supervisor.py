"""The process in which a run with a real library takes place on this machine.

It is a process of its own because it enters other namespaces, and because it can still clean up
when the command is killed. It reads a `SupervisedRun` from stdin, and writes `Status`, `AllLoaded`
and at last `Finished` to stdout. After `AllLoaded` it waits for the line "begin". The line "stop"
ends the run early, with its logs. When stdin is closed, it kills the ranks and ends at once.
"""

import asyncio
import os
import signal
import sys
from contextlib import closing, suppress

import msgspec

from emucoll.harness.runtime.library.build import Build
from emucoll.harness.runtime.library.controller import LibraryController
from emucoll.harness.runtime.library.isolation import isolate_keeping
from emucoll.harness.runtime.library.observation import Failure, Observation
from emucoll.harness.runtime.library.processes import RankProcesses
from emucoll.harness.runtime.processes.event_loop import raise_descriptor_limit
from emucoll.harness.runtime.processes.helper import init_helper, send_to_parent
from emucoll.harness.spec.run import Spec

STATUS_INTERVAL_S = 0.25


class SupervisedRun(msgspec.Struct, frozen=True, kw_only=True):
    """What the supervisor runs."""

    spec: Spec
    build: Build
    topology_xml: str
    variables: dict[str, str]
    ends_when_idle: bool = False


class Status(msgspec.Struct, frozen=True, tag=True):
    """The progress: what the ranks do, the share of them that is done, and a detail."""

    doing: str
    share_done: float
    detail: str


class AllLoaded(msgspec.Struct, frozen=True, tag=True):
    """All processes have loaded the library. These are their ids by name."""

    pids: dict[str, int]


class Finished(msgspec.Struct, frozen=True, tag=True):
    """The run is over, and its processes have ended."""

    observation: Observation


Message = Status | AllLoaded | Finished


def _send(message: Message) -> None:
    with suppress(BrokenPipeError):  # the command has gone, which the end of stdin shows, too
        send_to_parent(msgspec.to_builtins(message))


async def _supervise(job: SupervisedRun) -> Observation:
    loop, this_task = asyncio.get_running_loop(), asyncio.current_task()
    assert this_task is not None
    may_begin = asyncio.Event()

    def read_stdin() -> None:
        if lines := os.read(0, 4096):
            if b"stop" in lines:
                controller.on_failure(Failure(kind="interrupted"))
            may_begin.set()
        else:
            loop.remove_reader(0)
            this_task.cancel()

    async def on_loaded(pids: dict[str, int]) -> None:
        _send(AllLoaded(pids))
        await may_begin.wait()

    def send_status() -> None:
        _send(Status(*controller.status))
        loop.call_later(STATUS_INTERVAL_S, send_status)

    def on_failure_in_thread(failure: Failure) -> None:
        with suppress(RuntimeError):  # the run is over, and the loop closed
            loop.call_soon_threadsafe(controller.on_failure, failure)

    controller = LibraryController(
        job.spec, lambda name, request: processes.request(name, request), job.ends_when_idle
    )
    processes: RankProcesses = RankProcesses(
        job.build,
        job.topology_xml,
        job.variables,
        "lo",
        controller.on_event,
        # With all ranks real, NCCL's timers would count the waits for a turn.
        take_turns=job.spec.real == "one",
    )
    if job.spec.real == "one":
        # Imported only now: numpy starts threads, after which no namespace can be entered.
        from emucoll.harness.runtime.library.impersonator import Impersonator

        controller.impersonator = Impersonator(
            job.spec.nranks, job.spec.host_map.most, controller.layout, on_failure_in_thread
        )
    loop.add_reader(0, read_stdin)
    for number in (signal.SIGTERM, signal.SIGHUP):
        loop.add_signal_handler(number, this_task.cancel)
    with closing(processes):
        loop.call_soon(send_status)
        return await controller.run(on_loaded)


def main() -> None:
    """Run the job that stdin has."""
    init_helper()
    job = msgspec.json.decode(sys.stdin.readline(), type=SupervisedRun)
    raise_descriptor_limit()
    # A /dev/shm of its own would hide the files there that the user names, or that NCCL dumps.
    needed = (job.build.folder, job.build.library, __file__, *job.variables.values())
    failure = isolate_keeping(needed)
    with suppress(asyncio.CancelledError):
        observation = asyncio.run(_supervise(job))
        observation.isolation_failure = failure
        _send(Finished(observation))
    os._exit(0)  # the impersonator's threads may still be blocked in their sockets


if __name__ == "__main__":
    main()
