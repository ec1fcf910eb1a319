"""Takes real ranks on one emulated host through a list of steps, which may leave them hanging, and
collects what NCCL shows of that: its logs, and the answers of its RAS.

Like `supervisor`, this runs in a process of its own, which enters other namespaces. It reads a
`Scenario` from stdin, writes an `Outcome` to stdout, and ends at once when stdin is closed.
"""

import asyncio
import os
import signal
import sys
from collections.abc import Collection, Mapping
from contextlib import ExitStack, closing, suppress
from typing import TypeAlias

import msgspec

from emucoll.errors import HarnessError
from emucoll.harness.runtime.artifacts.folder import LOGS
from emucoll.harness.runtime.library import events
from emucoll.harness.runtime.library.build import Build
from emucoll.harness.runtime.library.events import ROOT, rank_name
from emucoll.harness.runtime.library.isolation import isolate_keeping
from emucoll.harness.runtime.library.processes import RankProcesses
from emucoll.harness.runtime.library.ras_client import RasPort
from emucoll.harness.runtime.processes.helper import Helper, init_helper, send_to_parent

UNIQUE_ID = "{id}"
"""Stands for the root's unique id in a request."""
DEADLINE_S = 180.0
_HOST = "host0"
_POLL_S, _WAITING_POLLS, _SILENT_POLLS = 0.1, 4, 50
"""A rank counts as blocked if it waits for a socket in so many polls in a row, or logs nothing in
so many. Older releases wait in another thread than the calling one, which alone is asked.
"""


class Calls(msgspec.Struct, frozen=True, tag=True):
    """Ranks make these requests of `standin/rank.c`, and all must succeed."""

    lines: dict[int, str]
    delays_s: dict[int, float] = {}


class LastCalls(msgspec.Struct, frozen=True, tag=True):
    """Ranks make these requests. The step ends when each has returned, failed or is blocked."""

    lines: dict[int, str]


class Signal(msgspec.Struct, frozen=True, tag=True):
    """A rank gets a signal."""

    rank: int
    number: int


class AskRas(msgspec.Struct, frozen=True, tag=True):
    """The RAS of a rank is asked. Its answer, if there is one, becomes a file."""

    rank: int
    file: str
    """If the name ends in `.json`, that format is asked for."""


Step: TypeAlias = Calls | LastCalls | Signal | AskRas


class Scenario(msgspec.Struct, frozen=True, kw_only=True):
    """A job, and what happens in it."""

    build: Build
    topology_xml: str
    variables: dict[str, str]
    ranks: list[int]
    """The ranks that are started, each on the GPU of its number."""
    steps: list[Step]


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """The text of the job's files by name, or why it did not follow its steps."""

    files: dict[str, str] = {}
    error: str | None = None


def run_scenario(scenario: Scenario) -> dict[str, str]:
    """Return the text of the job's files by name. Raises HarnessError."""
    with Helper(__name__, cleans_up=True) as helper:
        helper.send(msgspec.to_builtins(scenario))
        outcome = msgspec.convert(helper.receive(2 * DEADLINE_S), Outcome, str_keys=True)
    if outcome.error is not None:
        raise HarnessError(f"a job of the real NCCL did not go as planned: {outcome.error}")
    return outcome.files


class _ScenarioProcesses:
    """The processes of a scenario, which `stack` ends."""

    def __init__(self, scenario: Scenario, stack: ExitStack) -> None:
        self._scenario = scenario
        # Each rank has a port of its own, since the one that would listen for all may be dead.
        self._ports = {rank: stack.enter_context(closing(RasPort())) for rank in scenario.ranks}
        self._processes = RankProcesses(
            scenario.build, scenario.topology_xml, scenario.variables, "lo", self._on_event
        )
        stack.callback(self._processes.close)
        self._latest: dict[tuple[str, type], events.Event] = {}
        """The last event of each process and type."""
        self._has_news = asyncio.Event()
        self._unique_id = ""
        self._files: dict[str, str] = {}
        self.doing = "loading the library"

    async def run(self) -> dict[str, str]:
        """Carry out the steps, and return the files. Raises HarnessError or OSError."""
        starts = {ROOT: events.Start(host=_HOST, device=0)}
        for rank, port in self._ports.items():
            starts[rank_name(rank)] = events.Start(
                host=_HOST, device=rank, variables=port.variables
            )
        await self._ask(starts, events.Loaded)
        made = await self._ask({ROOT: events.LibraryCall(line="id")}, events.Returned)
        self._unique_id = made[ROOT].unique_id
        for step in self._scenario.steps:
            self.doing = repr(step)
            await self._take(step)
        logs = await self._ask(dict.fromkeys(starts, events.ReadLog()), events.Log)
        # The names are those of NCCL_DEBUG_FILE=nccl.%h.%p.log, which do not give a rank away.
        named = {
            f"{LOGS}/nccl.{_HOST}.{self._pid(name)}.log": log.text for name, log in logs.items()
        }
        return self._files | named

    async def _take(self, step: Step) -> None:
        match step:
            case Calls():
                calls = (
                    self._call(rank, line, step.delays_s.get(rank, 0.0))
                    for rank, line in step.lines.items()
                )
                await asyncio.gather(*calls)
            case LastCalls():
                for rank, line in step.lines.items():
                    self._send(rank_name(rank), self._request(line), events.Returned)
                await asyncio.gather(*(self._settle(rank_name(rank)) for rank in step.lines))
            case Signal():
                os.kill(self._pid(rank_name(step.rank)), step.number)
            case AskRas():
                answer = await self._ports[step.rank].ask_status(step.file.endswith(".json"))
                if answer is not None:
                    self._files[step.file] = answer

    async def _call(self, rank: int, line: str, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        name = rank_name(rank)
        if result := (await self._ask({name: self._request(line)}, events.Returned))[name].result:
            raise HarnessError(f"NCCL returned the error {result} to {name}")

    async def _settle(self, name: str) -> None:
        """Wait until a process has returned from its call, or is blocked in it."""
        waiting_polls, silent_polls, last_log = 0, 0, ""
        while (name, events.Returned) not in self._latest:
            if waiting_polls >= _WAITING_POLLS or silent_polls >= _SILENT_POLLS:
                return
            await asyncio.sleep(_POLL_S)
            states = await self._ask({name: events.AskState(with_stack=False)}, events.State)
            waiting_polls = waiting_polls + 1 if states[name].waits_for_socket else 0
            log = (await self._ask({name: events.ReadLog()}, events.Log))[name].text
            silent_polls, last_log = silent_polls + 1 if log == last_log else 0, log

    async def _ask[Answer: events.Event](
        self, requests: Mapping[str, events.Request], answer_type: type[Answer]
    ) -> dict[str, Answer]:
        """Send the requests, and return the answers. Raises HarnessError if one cannot come."""
        for name, request in requests.items():
            self._send(name, request, answer_type)
        while missing := [name for name in requests if (name, answer_type) not in self._latest]:
            self._require_alive(missing)
            self._has_news.clear()
            await self._has_news.wait()
        return {name: self._event(name, answer_type) for name in requests}

    def _require_alive(self, names: Collection[str]) -> None:
        for name in names:
            if (name, events.LoadFailed) in self._latest:
                raise HarnessError(self._event(name, events.LoadFailed).reason)
            if (name, events.Exited) in self._latest:
                raise HarnessError(
                    f"{name} exited with code {self._event(name, events.Exited).code}"
                )

    def _send(self, name: str, request: events.Request, answer_type: type) -> None:
        self._latest.pop((name, answer_type), None)
        self._processes.request(name, request)

    def _request(self, line: str) -> events.LibraryCall:
        return events.LibraryCall(line=line.replace(UNIQUE_ID, self._unique_id))

    def _event[Answer: events.Event](self, name: str, event_type: type[Answer]) -> Answer:
        event = self._latest[name, event_type]
        assert isinstance(event, event_type)
        return event

    def _pid(self, name: str) -> int:
        return self._event(name, events.Started).pid

    def _on_event(self, name: str, event: events.Event) -> None:
        self._latest[name, type(event)] = event
        self._has_news.set()


async def _run(scenario: Scenario) -> Outcome:
    loop, this_task = asyncio.get_running_loop(), asyncio.current_task()
    assert this_task is not None
    loop.add_reader(0, this_task.cancel)  # nothing follows the scenario but the end of stdin
    for number in (signal.SIGTERM, signal.SIGHUP):
        loop.add_signal_handler(number, this_task.cancel)
    with ExitStack() as stack:
        stack.callback(loop.remove_reader, 0)
        job = _ScenarioProcesses(scenario, stack)
        try:
            async with asyncio.timeout(DEADLINE_S):
                return Outcome(files=await job.run())
        except TimeoutError:
            return Outcome(error=f"{job.doing} had not ended after {DEADLINE_S:g} s")
        except (HarnessError, OSError) as error:
            return Outcome(error=f"{error}, during {job.doing}")


def main() -> None:
    """Run the scenario that stdin has."""
    init_helper()
    scenario = msgspec.json.decode(sys.stdin.readline(), type=Scenario)
    build = scenario.build
    # Where the system forbids namespaces, the job runs on this machine's loopback.
    isolate_keeping((build.folder, build.library, __file__, *scenario.variables.values()))
    with suppress(asyncio.CancelledError, BrokenPipeError):
        send_to_parent(msgspec.to_builtins(asyncio.run(_run(scenario))))


if __name__ == "__main__":
    main()
