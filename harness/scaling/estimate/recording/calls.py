"""Gives each call of the user's code the label by which the critical path knows it."""

import sys
from functools import cached_property
from types import FrameType
from typing import Literal, NamedTuple, TypeAlias

from emucoll.collectives import Comm, CoroutineAllGather
from emucoll.collectives.dry_run import DryRun
from emucoll.harness.runtime.ranks.state import DOWNTIME, START_SKEW
from emucoll.harness.scaling.estimate.recording.source_lines import users_functions
from emucoll.harness.scaling.estimate.recording.users_lines import (
    RESUMERS,
    Line,
    Owner,
    Stack,
    defining_line,
    line_of,
    owner_of,
    resumes_rank,
    users_stack,
    waits_for_change,
)
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import NO_ALLGATHER, Spec
from emucoll.harness.spec.workloads import workload_of
from emucoll.loading import is_path
from emucoll.programs.calls import CallSite
from emucoll.programs.program import PROGRAM

FORMATION, ALGORITHM = "formation", "algorithm"
"""How the phases of a user's formation begin, and those of a user's AllGather."""
FORM, LOOK_UP, CONNECT_PEERS = "form", "look_up", "connect_peers"
OWN_LOOKUP = "provide_addresses"
"""The operations that emucoll does without a line of the user's on the stack. Each is the name of
the function that does it.
"""
SCHEDULE = "schedule"
"""The operation of an AllGather that is given by formulas, and so has no lines."""
COMPUTE, CONNECT, SLEEP, TIMEOUT, LISTEN = "compute", "connect", "sleep", "timeout", "listen"
EXCHANGE = "comm"
"""The operation of an AllGather's sends and receives."""
STEPS_OF_EMUCOLL = (FORM, LOOK_UP, OWN_LOOKUP, CONNECT_PEERS)
_USER, _EXCHANGE_FUNCTION = Owner.USER, Comm._exchange.__name__
Kind: TypeAlias = Literal[
    "store-cpu",
    "store-keys",
    "store-reparsing",
    "store-bytes",
    "root-cpu",
    "cpu",
    "bytes",
    "latency",
    "backlog",
    "sleep",
    "computation",
]
"""What time is spent on. `cpu` and `bytes` are a rank's system calls and its network interface,
`backlog` is the wait after a full accept queue, and `computation` is the user's own code. The store
goes through the keys of a batch once, and parses a long one again after each read.
"""


class Site(NamedTuple):
    """One operation at one line, such as the store's `get`."""

    line: Line
    operation: str


class Call(NamedTuple):
    """A site, with the calls that lead to it."""

    stack: Stack
    operation: str
    work: Kind | None = None
    """What its time is, if it stands for a certain work of a CPU."""

    @property
    def site(self) -> Site:
        """Its innermost line with the operation."""
        return Site(self.stack[-1], self.operation)


class UsersCode:
    """The lines that stand for the user's code as a whole."""

    def __init__(self, spec: Spec) -> None:
        self._spec = spec
        self.noun = PROGRAM
        """What the code is called. The names of its phases begin with this, too."""
        if workload_of(spec).forms_ring:
            self.noun = FORMATION if spec.allgather == NO_ALLGATHER else ALGORITHM

    @cached_property
    def lines(self) -> dict[str, Line]:
        """The line that gets each operation which emucoll does for the user's code."""
        resolved = resolve(self._spec)
        # A built-in AllGather needs trials, too, once it has too many messages to simulate.
        entry = defining_line(next(iter(users_functions(resolved)), type(resolved.plan.formation)))
        lines = dict.fromkeys((CONNECT, *STEPS_OF_EMUCOLL), entry)
        if resolved.workload.forms_ring:
            # A subclass of the user's may inherit `form`, and is then the better place to look.
            if not is_path(resolved.spec.formation):
                lines[FORM] = defining_line(type(resolved.plan.formation).form)
                if resolved.plan.has_own_lookup:
                    method = type(resolved.plan.formation).provide_addresses
                    lines[OWN_LOOKUP] = defining_line(method)
            for gather in resolved.plan.gathers:
                if isinstance(gather.schedule, CoroutineAllGather):
                    line = defining_line(gather.schedule.function)
                    lines |= dict.fromkeys((LOOK_UP, CONNECT_PEERS, EXCHANGE), line)
        return lines

    @property
    def entry(self) -> Line:
        """The line that defines the user's code."""
        return self.lines[CONNECT]

    def phase_of(self, operation: str) -> str:
        """Return the phase that a result has for an operation."""
        if operation in (START_SKEW, DOWNTIME):
            return operation
        return self.noun if operation == COMPUTE else f"{self.noun}.{operation}"


class Calls:
    """The calls of one run."""

    def __init__(self, spec: Spec) -> None:
        self.code, self._n = UsersCode(spec), spec.nranks
        self.by_label: dict[str, Call] = {}
        self.only_ranks: dict[str, int | None] = {}
        """By label, the one rank that has made a call; None if several have."""
        self._labels: dict[Call, str] = {}
        self._labels_by_frames: dict[tuple[object, ...], str] = {}
        self._owners: dict[str, Owner] = {}
        self._may_poll: dict[str, bool] = {}

    def label(self, call: Call) -> str:
        """Return the label of a call, which is always the same object."""
        if call not in self._labels:
            label = self._labels[call] = f"call {len(self._labels)}"
            self.by_label[label] = call
        return self._labels[call]

    def of_emucoll(self, operation: str) -> str:
        """Return the label of something that emucoll does for the user's code."""
        return self.label(Call((self.code.lines.get(operation, self.code.entry),), operation))

    def find(
        self,
        rank: int,
        frame: FrameType,
        operation: str | None = None,
        site: CallSite | None = None,
        outer: Stack = (),
    ) -> str | None:
        """Return the label of the call that a rank is making at `frame`, if that shows one.

        The operation is by default the function of emucoll's that the user's innermost line has
        called. A program has counted its call at `site`. `outer` has started the running task.
        """
        # This runs for every call, so it collects only what tells one call from another.
        key: list[object] = [id(site), outer]
        callee, owners = operation, self._owners
        is_named = operation is not None
        caller: FrameType | None = frame
        while caller is not None:
            code = caller.f_code
            file = code.co_filename
            if (owners.get(file) or owners.setdefault(file, owner_of(file))) is _USER:
                key += file, caller.f_lineno
                is_named = True
            elif code.co_name in RESUMERS and resumes_rank(code):
                break
            elif not is_named:
                callee = code.co_name
                is_named = callee in STEPS_OF_EMUCOLL
            caller = caller.f_back
        operation = EXCHANGE if callee == _EXCHANGE_FUNCTION else callee or ""
        if (label := self._labels_by_frames.get(whole_key := (operation, *key))) is None:
            if (label := self._name(frame, operation, site, outer)) is None:
                return None
            self._labels_by_frames[whole_key] = label
        if self.only_ranks.setdefault(label, rank) != rank:
            self.only_ranks[label] = None
        return label

    def _name(
        self, frame: FrameType, operation: str, site: CallSite | None, outer: Stack
    ) -> str | None:
        stack = users_stack(frame) or outer
        if site is not None:  # it may be a line that has handed a method to a helper
            line = line_of(site.code, site.line)
            stack = (*stack[: stack.index(line)], line) if line in stack else (*stack, line)
        if stack:
            return self.label(Call(stack, operation))
        return self.of_emucoll(operation) if operation in STEPS_OF_EMUCOLL else None

    def in_dry_run(self, rank: int) -> str:
        """See `DryRun.locate`. The dry runs of other sizes only count their messages."""
        if DryRun.current is None or DryRun.current.nranks != self._n:
            return ""
        return self.find(rank, sys._getframe(2), EXCHANGE) or self.of_emucoll(EXCHANGE)

    def may_poll(self, label: str) -> bool:
        """Return whether a sleep may be the pause of a loop that waits for something else."""
        if label not in self._may_poll:
            self._may_poll[label] = waits_for_change(self.by_label[label].stack[-1])
        return self._may_poll[label]
