"""Directs the processes of a run with a real library: loads it, makes the communicators, and
collects what the processes have used and logged. It does not know on which machine they are.
"""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

from emucoll.harness.formatting import pluralize
from emucoll.harness.runtime.library import events
from emucoll.harness.runtime.library.communicators import interleaving_key, verify
from emucoll.harness.runtime.library.events import ROOT, LibraryCall, rank_name
from emucoll.harness.runtime.library.idleness import wait_until_idle
from emucoll.harness.runtime.library.layout import lay_out
from emucoll.harness.runtime.library.observation import Failure, Observation, Stage
from emucoll.harness.spec.groups import GroupKind
from emucoll.harness.spec.library import kinds_to_make
from emucoll.harness.spec.run import Spec

if TYPE_CHECKING:
    from emucoll.harness.runtime.library.impersonator import Impersonator

_GRACE_S = 0.3
"""How long further failures are awaited: a killed rank's peers may report before it does."""
_STATE_TIMEOUT_S, _LOG_TIMEOUT_S, _VERIFY_TIMEOUT_S = 2.0, 20.0, 20.0
_BLAME_ORDER = (
    "interrupted",
    "host-lost",
    "impersonator",
    "not-loaded",
    "missing-function",
    "cut-off-rank",
    "not-impersonated",
    "wrong-data",
    "exit",
    "error",
    "deadline",
    "idle",
)
"""Of failures that come together, the earlier kind is more likely the cause."""
_NO_COLOR = -1
"""NCCL_SPLIT_NOCOLOR, for a rank that is in no group."""


class _Stopped(Exception):
    """Some failure has been reported."""


class LibraryController:
    """One run. Events are passed to `on_event`, and other failures to `on_failure`."""

    def __init__(
        self,
        spec: Spec,
        request: Callable[[str, events.Request], None],
        ends_when_idle: bool = False,
    ) -> None:
        """`request` passes a request to the process of that name. `ends_when_idle` does not wait
        for the deadline if no process works any more; they must then be on this machine.
        """
        self._ends_when_idle = ends_when_idle
        self._spec, self._request, self.layout = spec, request, lay_out(spec)
        self._processes = self.layout.processes
        self._seen = Observation()
        self._failures: list[Failure] = []
        self._dialing: set[str] = set()
        """The ranks that have tried to connect to an impersonated one."""
        self._has_news = asyncio.Event()
        self._answers: dict[str, events.Event] = {}
        self._awaited: set[str] = set()
        self._awaited_type: type = events.Loaded
        self.impersonator: Impersonator | None = None

    @property
    def status(self) -> tuple[str, float, str]:
        """What the processes do, the share of them that is done, and a detail."""
        if self._seen.failure is not None:
            return "collecting the logs", 0.0, ""
        if self.impersonator is not None and (begun := len(self.impersonator.allgathers)):
            is_between = self.impersonator.is_verified.is_set()
            # How much the one real rank has left to do is not known.
            return self._seen.doing, 0.0, f"{'after ' if is_between else ''}AllGather {begun}"
        done = len(self._answers) / max(1, len(self._answers) + len(self._awaited))
        detail = f"waiting for {pluralize(len(self._awaited), 'process')}"
        if helpers := len(self._awaited & self.layout.helpers):
            detail += f", including {pluralize(helpers, 'helper')} of the real rank"
        return self._seen.doing, done, detail

    def on_event(self, name: str, event: events.Event) -> None:
        """Take note of what a process reports."""
        match event:
            case events.Started():
                self._seen.pids[name] = event.pid
            case events.Timers():
                self._seen.timers.setdefault(name, event)
            case events.LoadFailed():
                self.on_failure(Failure(kind="not-loaded", process=name, detail=event.reason))
            case events.MissingFunction():
                failure = Failure(kind="missing-function", process=name, detail=event.function)
                self.on_failure(failure)
            case events.Returned() if event.result:
                self.on_failure(Failure(kind="error", process=name, code=event.result))
            case events.Exited():
                self.on_failure(Failure(kind="exit", process=name, code=event.code))
            case events.DialedImpersonated() if name not in self._dialing:
                self._dialing.add(name)
                detail = (
                    "the library connects to ranks on other hosts, but emucoll impersonates those "
                    "only in the ring"
                )
                self.on_failure(Failure(kind="not-impersonated", process=name, detail=detail))
            case _ if name in self._awaited and isinstance(event, self._awaited_type):
                self._awaited.remove(name)
                self._answers[name] = event
                self._has_news.set()

    def on_failure(self, failure: Failure) -> None:
        """End the run because of `failure`."""
        self._failures.append(failure)
        self._has_news.set()

    async def run(self, on_loaded: Callable[[dict[str, int]], Awaitable[None]]) -> Observation:
        """Run to the end or to the first failure. `on_loaded` gets the process ids once the library
        is loaded, and no rank calls it before that has returned.
        """
        seen, began = self._seen, time.monotonic()
        try:
            async with asyncio.timeout(self._spec.deadline_s):
                await self._load()
                await on_loaded(seen.pids)
                await self._initialize()
                for kind in kinds_to_make(self._spec):
                    await self._make_groups(kind)
                if self._spec.exercise:
                    await self._exercise()
        except TimeoutError:
            self.on_failure(Failure(kind="deadline"))
        except _Stopped:
            await self._wait_for_host(time.monotonic() - began)
            await asyncio.sleep(_GRACE_S)
        if self.impersonator is not None:
            seen.irregular_fields = set(self.impersonator.irregular_fields)
            seen.is_gathering = not self.impersonator.is_verified.is_set()
        if self._failures:
            seen.failure = min(self._failures, key=lambda failure: _BLAME_ORDER.index(failure.kind))
            if self.impersonator is not None:
                seen.streamed = list(self.impersonator.allgathers)
                seen.has_gathered = len(seen.streamed) + self.impersonator.is_verified.is_set() > 1
            seen.unfinished = [name for name in self._processes if name in self._awaited]
            if seen.failure.kind in ("deadline", "idle", "interrupted"):
                asking = dict.fromkeys(seen.unfinished, events.AskState())
                seen.states = await self._ask_those_left(asking, events.State, _STATE_TIMEOUT_S)
        reading = dict.fromkeys(self._processes, events.ReadLog())
        if seen.failure is None or seen.failure.kind != "host-lost":
            logs = await self._ask_those_left(reading, events.Log, _LOG_TIMEOUT_S)
            seen.logs = {name: log.text for name, log in logs.items()}
        verify(self._spec, seen)
        return seen

    async def _wait_for_host(self, timeout_s: float) -> None:
        """Once a rank has dialed an impersonated one, let the others of its host get as far. Their
        logs together may show that they have the wrong peers.
        """
        host = set(map(rank_name, self.layout.in_whole_job))
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while len(self._failures) == len(self._dialing) and not host <= self._dialing:
                    self._has_news.clear()
                    await self._has_news.wait()

    async def _load(self) -> None:
        hosts = self._spec.host_map
        starts = {ROOT: events.Start(host=ROOT, device=0)}
        for rank in self.layout.started:
            host, device = f"host{hosts.host_of(rank)}", rank - hosts.beside(rank).start
            starts[rank_name(rank)] = events.Start(host=host, device=device)
        loaded = await self._ask({name: starts[name] for name in self._processes}, events.Loaded)
        self._seen.version = loaded[self._processes[0]].version
        self._seen.idle_usage = await self._ask_usage()

    async def _initialize(self) -> None:
        if self.impersonator is None:
            unique_id = "".join([await self._new_unique_id() for _ in range(self._spec.roots or 1)])
        else:
            pids = {rank: self._seen.pids[rank_name(rank)] for rank in self.layout.started}
            unique_id = self.impersonator.start(pids)
        sizes = dict.fromkeys(self.layout.started, self.layout.sample_ranks)
        sizes |= dict.fromkeys(self.layout.in_whole_job, self._spec.nranks)
        calls = [(rank, f"init {size} {rank} {unique_id}") for rank, size in sizes.items()]
        await self._run_stage("ncclCommInitRank", calls)
        if self.impersonator is not None:
            self._seen.streamed = list(self.impersonator.allgathers)
            self._seen.has_gathered = bool(self._seen.streamed)

    async def _make_groups(self, kind: GroupKind) -> None:
        places = kind.places(range(self.layout.sample_ranks))
        if beyond := self.layout.beyond_sample:
            places |= kind.places(range(beyond[0], beyond[-1] + 1))
        if self._spec.group_init == "split":
            # A group's first rank is its color. That grows evenly from host to host, as the fields
            # of impersonated records must.
            colors = {rank: f"{at.members[0]} {at.position}" for rank, at in places.items()}
            calls = [
                (rank, f"split {colors.get(rank, f'{_NO_COLOR} 0')}")
                for rank in self.layout.started
            ]
            await self._run_stage(f"ncclCommSplit for {kind.name}", calls)
            return
        unique_ids = [await self._new_unique_id() for _ in range(kind.count)]
        calls = [
            (rank, f"init {len(place.members)} {place.position} {unique_ids[place.group]}")
            for rank, place in places.items()
        ]
        await self._run_stage(f"ncclCommInitRank for {kind.name}", calls)

    async def _exercise(self) -> None:
        """Use the communicator. NCCL connects its peers only now, so this shows whether the ranks
        agree on their rings, trees and schedules. It adds nothing to the figures of the run.
        """
        ranks = self.layout.started
        steps = {
            "ncclCommSplit": [f"split 0 {interleaving_key(self._spec, rank)}" for rank in ranks],
            "ncclCommDestroy": ["destroy-split"] * len(ranks),
            "ncclAllReduce": ["all-reduce"] * len(ranks),
            "ncclSend and ncclRecv": [f"all-to-all {len(ranks)}"] * len(ranks),
        }
        for doing, lines in steps.items():
            self._seen.doing = doing
            calls = zip(map(rank_name, ranks), lines, strict=True)
            await self._ask({name: LibraryCall(line=line) for name, line in calls}, events.Returned)

    async def _new_unique_id(self) -> str:
        self._seen.doing = "ncclGetUniqueId"
        return (await self._ask({ROOT: LibraryCall(line="id")}, events.Returned))[ROOT].unique_id

    async def _run_stage(self, doing: str, calls: Iterable[tuple[int, str]]) -> None:
        """Have ranks make their calls at the same time, and record the stage."""
        self._seen.doing = doing
        requests = {rank_name(rank): LibraryCall(line=line) for rank, line in calls}
        began = time.monotonic()
        watching = asyncio.create_task(self._report_idleness())
        try:
            returned = await self._ask(requests, events.Returned)
        finally:
            watching.cancel()
        seconds = time.monotonic() - began
        await self._wait_for_verification()
        # Usage is read only now, because a rank's proxy thread works for its peers until then.
        rank_seconds = {name: answer.seconds for name, answer in returned.items()}
        stage = Stage(seconds=seconds, rank_seconds=rank_seconds, usage=await self._ask_usage())
        self._seen.stages.append(stage)

    async def _report_idleness(self) -> None:
        if self._ends_when_idle:
            # An impersonator works in this process. Watching hundreds of ranks is no such work.
            own = [] if self.impersonator is None else [os.getpid()]
            await wait_until_idle([*own, *self._seen.pids.values()])
            self.on_failure(Failure(kind="idle"))

    async def _wait_for_verification(self) -> None:
        """Wait until the impersonator has compared all that the measured rank has passed on."""
        if self.impersonator is None:
            return
        give_up_at = time.monotonic() + _VERIFY_TIMEOUT_S
        while not (self._failures or self.impersonator.is_verified.is_set()):
            if time.monotonic() > give_up_at:
                name = rank_name(self.layout.measured[0])
                detail = "it returned without forwarding all records of its last AllGather"
                self.on_failure(Failure(kind="wrong-data", process=name, detail=detail))
            await asyncio.sleep(0.01)

    async def _ask_usage(self) -> dict[str, events.Usage]:
        return await self._ask(
            dict.fromkeys(self._processes, LibraryCall(line="usage")), events.Usage
        )

    async def _ask[Answer: events.Event](
        self,
        requests: Mapping[str, events.Request],
        answer_type: type[Answer],
        despite_failure: bool = False,
    ) -> dict[str, Answer]:
        """Send the requests, and return each process's answer. Raises _Stopped."""
        self._answers, self._awaited, self._awaited_type = {}, set(requests), answer_type
        if self._failures and not despite_failure:
            raise _Stopped
        for name, request in requests.items():
            self._request(name, request)
        while self._awaited and (despite_failure or not self._failures):
            self._has_news.clear()
            await self._has_news.wait()
        if self._failures and not despite_failure:
            raise _Stopped
        return self._answers_of(answer_type)

    async def _ask_those_left[Answer: events.Event](
        self, requests: Mapping[str, events.Request], answer_type: type[Answer], timeout_s: float
    ) -> dict[str, Answer]:
        """Send the requests, and return the answers that come in time."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._ask(requests, answer_type, despite_failure=True)
        return self._answers_of(answer_type)

    def _answers_of[Answer: events.Event](self, answer_type: type[Answer]) -> dict[str, Answer]:
        answers = self._answers.items()
        return {name: answer for name, answer in answers if isinstance(answer, answer_type)}
