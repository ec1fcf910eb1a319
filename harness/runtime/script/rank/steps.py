"""Finds the script's steps, and what a typical one costs.

A step ends when an optimizer first steps after a backward pass. In a script without that, a step is
a pass of the first loop of the user's that counts steps or takes batches.
"""

import builtins
import functools
from itertools import pairwise
from statistics import median_low
from typing import Any, NamedTuple

import torch
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
)

from emucoll.harness.runtime.script.messages import Stack, Steps
from emucoll.harness.runtime.script.rank.files import FILES
from emucoll.harness.runtime.script.rank.frames import Replacements, current_stack, transparent
from emucoll.harness.runtime.script.rank.link import LINK
from emucoll.harness.runtime.script.rank.locks import LOCKS
from emucoll.harness.runtime.script.rank.meter import METER
from emucoll.harness.runtime.script.rank.pauses import PAUSES
from emucoll.harness.runtime.script.rank.step_loops import PASS

_MEASURED_STEPS = 8
_BYTES_PER_CALL = 1 << 20
"""Moving so many bytes takes about as long as one call of a file server."""


class _Totals(NamedTuple):
    """What a rank has spent so far, by stack."""

    cpu_s: dict[Stack, float]
    other: dict[Stack, float]
    """Its requests, its pauses, its locks or its use of files. The unit depends on the stack."""


def _totals() -> _Totals:
    other: dict[Stack, float] = {**LINK.requests, **PAUSES.seconds}
    for lock, seconds in list(LOCKS.held_s.items()):
        other[lock.stack] = other.get(lock.stack, 0.0) + seconds
    for (stack, _), use in list(FILES.uses.items()):
        nbytes = use.read_bytes + use.written_bytes
        calls = use.opens + use.metadata_calls + nbytes / _BYTES_PER_CALL
        other[stack] = other.get(stack, 0.0) + calls
    return _Totals({stack: sample.cpu_s for stack, sample in METER.samples.copy().items()}, other)


class _Series:
    """The same point of each step."""

    def __init__(self) -> None:
        self.count, self.stack = 0, Stack()
        self._totals: list[_Totals] = []

    def add(self) -> None:
        self.count, self.stack = self.count + 1, self.stack or current_stack()
        if len(self._totals) <= _MEASURED_STEPS:
            self._totals.append(_totals())

    def summarize(self) -> Steps:
        """Take medians, since some steps also evaluate the model or save it."""
        pairs = list(pairwise(self._totals))
        cpu_s = [
            {stack: s - before.cpu_s.get(stack, 0.0) for stack, s in after.cpu_s.items()}
            for before, after in pairs
        ]
        # A line has too few samples for a median of its own.
        typical = sorted(cpu_s, key=lambda step: sum(step.values()))[(len(pairs) - 1) // 2]
        shares = {}
        for stack, total in _totals().other.items():
            amounts = (b.other.get(stack, 0.0) - a.other.get(stack, 0.0) for a, b in pairs)
            if amount := median_low(amounts):
                shares[stack] = amount / total
        return Steps(self.count, self.stack, {s: t for s, t in typical.items() if t > 0}, shares)


class _Steps:
    def __init__(self) -> None:
        self._optimizer, self._loop = _Series(), _Series()
        self._first_loop: str | None = None
        self.has_gradients = False

    def note_optimizer(self, *_arguments: object) -> None:
        if self.has_gradients:
            self.has_gradients = False
            self._optimizer.add()
            if FILES.saves is not None:
                FILES.saves.record("step", hashes=FILES.saves.hashes)

    def note_pass(self, loop: str) -> None:
        self._first_loop = self._first_loop or loop
        if loop == self._first_loop:
            self._loop.add()
            if FILES.saves is not None and LINK.is_rank:
                FILES.saves.record("pass")

    def summarize(self) -> Steps | None:
        """Return None if the script has not run several steps."""
        series = self._optimizer if self._optimizer.count else self._loop
        return series.summarize() if series.count > 1 else None


STEPS = _Steps()


def install(_replacements: Replacements) -> None:
    """Watch the backward passes, the optimizers and the user's loops."""
    backward = torch.autograd.backward

    @functools.wraps(backward)
    @transparent
    def note_backward(*arguments: Any, **keywords: Any) -> Any:
        STEPS.has_gradients = True
        return backward(*arguments, **keywords)

    torch.autograd.backward = note_backward
    register_optimizer_step_post_hook(STEPS.note_optimizer)
    if FILES.saves is not None:
        FILES.saves.watch_optimizers()
    setattr(builtins, PASS, STEPS.note_pass)
