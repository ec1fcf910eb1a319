"""Decides whether a restart that has ended well went on from a complete checkpoint.

No name of a file says that. But the first run's weights, optimizer and learning rate are known at
each of its steps, so those of a restart must all be from the same one. A part counts only if the
script restores it after a crash between two saves.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import join_words, name_some
from emucoll.harness.resilience.ft.script_search.runs import Run
from emucoll.harness.resilience.ft.script_search.states import State, contents_of
from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.layer.names import shorten


class Part(NamedTuple):
    """A part of the training's state in one rank."""

    rank: int
    name: str


def kind_of_steps(first: Run) -> str:
    """Return the events that count as steps. A script without an optimizer has only its loop."""
    return "step" if first.steps("step") else "pass"


class Judge:
    """Knows the first run, and the restarts from complete checkpoints."""

    def __init__(
        self, first: Run, references: Mapping[State, Run], complete: Sequence[State]
    ) -> None:
        self._complete = complete
        self._kind = kind_of_steps(first)
        self.total_steps = len(first.steps(self._kind))
        self._steps_by_hash: dict[Part, dict[str, set[int]]] = defaultdict(dict)
        for rank in sorted({event.rank for event in first.events}):
            for done, event in enumerate(first.steps("step", rank)):
                for name, value in event.hashes.items():
                    self._steps_by_hash[Part(rank, name)].setdefault(value, set()).add(done)
        self._references = {state: run for state, run in references.items() if run.error is None}
        runs = self._references.values()
        self.restored = {part for run in runs for part in self._restored_parts(run)}
        """The parts that the script loads exactly as it had them."""
        self._counts_steps = any(self._position(run) > 0 for run in runs)
        # A script may repeat a step or an epoch. Its counter is compared only if it is consistent.
        self._offsets: set[int] | None = None
        for run in runs:
            for part in self._restored_parts(run):
                offsets = {done - self._position(run) for done in self._matches(run, part)}
                self._offsets = offsets if self._offsets is None else self._offsets & offsets

    def _position(self, run: Run) -> int:
        """Return how many of the job's steps a restart has skipped."""
        return self.total_steps - len(run.steps(self._kind))

    def _matches(self, run: Run, part: Part) -> set[int]:
        """Return after how many steps the first run had the part with which a restart begins."""
        steps = run.steps("step", part.rank)
        return (
            self._steps_by_hash[part].get(steps[0].hashes.get(part.name, ""), set())
            if steps
            else set()
        )

    def _restored_parts(self, run: Run) -> list[Part]:
        return [part for part in self._steps_by_hash if min(self._matches(run, part), default=0)]

    def has_resumed(self, run: Run) -> bool:
        """Return whether a restart has taken over any progress."""
        if self._steps_by_hash or self._counts_steps:
            return self._position(run) > 0 or bool(self._restored_parts(run))
        return bool(run.reads())

    def uncompared_parts(self) -> list[str]:
        """Return the parts that change during training, but that no restart has restored."""
        changing = {part for part, steps in self._steps_by_hash.items() if len(steps) > 1}
        return [f"rank {part.rank}'s {part.name}" for part in sorted(changing - self.restored)]

    def loses_schedule(self) -> bool:
        """Return whether a restart begins with the right learning rate, but soon has another."""
        rates = Part(0, "learning rate")
        return rates in self.restored and any(
            step.hashes.get(rates.name) not in self._steps_by_hash[rates]
            for run in self._references.values()
            if self._position(run) > 0
            for step in run.steps("step")
        )

    def find_error(self, state: State, run: Run) -> RunError | None:
        """Return what is wrong with a restart that has raised no exception."""
        if not run.steps(self._kind):
            if state.steps >= self.total_steps:
                return None
            evidence = f"The job had made {state.steps} of its {self.total_steps} steps."
            return _violation("the restart ended without any step", evidence)
        is_unknown = not all(self._matches(run, part) for part in self.restored)
        if state.steps >= self.total_steps and is_unknown and run.reads():
            return None  # the first run began no step with what its last save has
        if not self.has_resumed(run):
            return self._find_loss(state, run)
        if not self.restored:
            return self._find_mixed_files(state, run)
        matches = {
            f"rank {part.rank}'s {part.name}": self._matches(run, part)
            for part in sorted(self.restored)
        }
        if self._counts_steps and self._offsets:
            matches["a counter"] = {self._position(run) + offset for offset in self._offsets}
        if set.intersection(*matches.values()):
            return None
        names_by_step = defaultdict(list)
        for name, steps in matches.items():
            origin = f"step {min(steps)}" if min(steps, default=0) else "no checkpoint"
            names_by_step[origin].append(name)
        parts = [f"{name_some(names, 4)} from {origin}" for origin, names in names_by_step.items()]
        what = "the restart silently went on from an incomplete checkpoint"
        return _violation(what, f"It had {', but '.join(parts)}.")

    def _find_loss(self, state: State, run: Run) -> RunError | None:
        """Starting anew is right only as long as no checkpoint has been complete."""
        had_checkpoint = any(
            earlier.steps < state.steps and self.has_resumed(restart)
            for earlier, restart in self._references.items()
        )
        # With more steps than the first run, it has lost the checkpoint from which that began.
        if not had_checkpoint and self._position(run) >= 0:
            return None
        what = "the restart lost the last complete checkpoint, and began anew"
        return _violation(what, "After a crash before this save, the script would have resumed.")

    def _find_mixed_files(self, state: State, run: Run) -> RunError | None:
        """Without an optimizer to look at, files from two saves are only a suspicion."""
        contents = contents_of(state.tree)
        read = {path: contents[path] for path in run.reads() if path in contents}
        if state.is_between_saves or any(
            read.items() <= contents_of(complete.tree).items() for complete in self._complete
        ):
            return None
        return RunError(
            code=ErrorCode.UNDECIDED,
            what=f"the restart went on after reading {join_words(sorted(map(shorten, read)))}, "
            "which no complete save had left like this",
            next="emucoll can tell what a restart has used only from an optimizer of PyTorch.",
        )


def _violation(what: str, evidence: str) -> RunError:
    return RunError(code=ErrorCode.INVARIANT_VIOLATED, what=what, evidence=evidence)
