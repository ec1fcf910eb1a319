"""Makes the runs that a check asks for, and adds their results to its evidence."""

import math
import time
from collections.abc import Callable, Sequence
from typing import TypeAlias

from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.check.checkouts.libraries import Libraries
from emucoll.harness.scaling.check.checkouts.script_sources import check_same_stop
from emucoll.harness.scaling.check.checkouts.worktrees import SideBySide, Tree
from emucoll.harness.scaling.check.collect.kept_results import KeptResults
from emucoll.harness.scaling.check.evidence import (
    BOTH_SIDES,
    CheckEvidence,
    Command,
    Observation,
    Request,
    Side,
)
from emucoll.harness.scaling.check.spec import Run
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.spec.named_files import named_files
from emucoll.harness.spec.workloads import workload_of

Progress: TypeAlias = Callable[[str, float], None]
"""A function that is called with the name of the current run and the share of the check that is
done.
"""
_SMALL_JOB_SHARE, _REPEAT_SHARE, _PROFILE_SHARE = 0.004, 0.1, 0.5
"""The shares of the remaining progress that unforeseen runs get. There are dozens of small jobs."""


class Collector:
    """The checkouts of one check, and the evidence that they have yielded."""

    def __init__(
        self, evidence: CheckEvidence, side_by_side: SideBySide, progress: Progress
    ) -> None:
        """The last tree of `side_by_side` is the candidate, and the one before it the base."""
        self.evidence, self.side_by_side, self._progress = evidence, side_by_side, progress
        self.trees = dict(zip(evidence.sides, side_by_side.trees, strict=True))
        self.libraries = Libraries(evidence.spec.runs, side_by_side.trees)
        self.kept = KeptResults(evidence, side_by_side, self.libraries)
        self.build_notes: list[str] = []
        self._is_base_built = False
        self._run_time_s = self._done = 0.0

    def collect(self, request: Request) -> None:
        """Add the requested results to the evidence. Raises UsageError if the base does not build,
        or if a tree cannot run its own code.
        """
        evidence, sides = self.evidence, list(request.sides)
        if "base" in sides and not self._is_base_built:
            self.build_notes = self.libraries.prepare_base(self.trees["base"], self._progress)
            self._is_base_built = True
        if (
            "base" in sides
            and request.accepts_kept
            and (kept := self.kept.load(request.commands[0]))
        ):
            evidence.observations.append(kept)
            return  # the next request has the candidate's run, if that is still missing
        if len(evidence.observed("candidate", request.commands[0])) % 2:
            sides.reverse()  # the side that starts first alternates
        jobs = [(side, command) for command in request.commands for side in sides]
        began = time.monotonic()
        results = self._execute(request, jobs)
        seconds = time.monotonic() - began
        for (side, command), result in zip(jobs, results, strict=True):
            observation = Observation(
                side=side,
                label=request.label,
                command=command,
                result=result,
                seconds=seconds,
                files_missing_in_base=self._files_missing_in_base(command, result),
            )
            evidence.observations.append(observation)
            if isinstance(command, Run) and isinstance(result, RunResult):
                self._inspect(side, command, result)
            if side == "base":
                self.kept.save(observation)
        self._run_time_s += seconds
        evidence.is_out_of_time = self._run_time_s > (evidence.spec.last_start_s or math.inf)

    def _execute(
        self, request: Request, jobs: Sequence[tuple[Side, Command]]
    ) -> Sequence[RunResult | ProfileResult]:
        first, label, start = request.commands[0], request.label, self._done
        share = _PROFILE_SHARE
        if isinstance(first, Run):
            share = _SMALL_JOB_SHARE if first.is_simulated else _REPEAT_SHARE
        end = request.progress if request.progress > start else start + share * (0.99 - start)
        if isinstance(first, Run):
            label += f" with {first.spec.nranks:,} ranks"

        def report(tree: Tree, stage: str, share: float) -> None:
            side = "candidate" if tree is self.trees["candidate"] else "base"
            self._done = max(self._done, start + share * (end - start))
            self._progress(f"{label}, {side}: {stage}", self._done)

        self._progress(label, start)
        results: Sequence[RunResult | ProfileResult]
        if isinstance(first, Run):
            runs = [(self.trees[side], run.arguments) for side, run in jobs if isinstance(run, Run)]
            # Small runs exchange their cores too often to be asked for their progress as well.
            is_small = first.spec in (run.spec for run in self.evidence.spec.runs)
            results = self.side_by_side.run(runs, None if is_small else report)
        else:
            results = self.side_by_side.profile(
                [(self.trees[side], first) for side, _ in jobs], report
            )
        self._done = end
        return results

    def _inspect(self, side: Side, run: Run, result: RunResult) -> None:
        """Raise UsageError if a run has not tested what it should."""
        self.libraries.verify(self.trees[side], run, result)
        bases, candidates = (self.evidence.results(name, run) for name in BOTH_SIDES)
        if bases and candidates and run in self.evidence.spec.runs:
            check_same_stop(
                bases[-1], candidates[-1], [tree.folder for tree in self.trees.values()]
            )

    def _files_missing_in_base(
        self, command: Command, result: RunResult | ProfileResult
    ) -> tuple[str, ...]:
        if not (isinstance(command, Run) and isinstance(result, RunResult)):
            return ()
        files = named_files(command.spec)
        if result.spec is not None and (source := workload_of(result.spec).source_file) is not None:
            files.append(str(source))
        folder = self.side_by_side.trees[0].folder
        return tuple(file for file in files if not (folder / file).exists())
