"""Compares two revisions of a repository: runs the same commands in a worktree of each, in
pairs.
"""

import os
from collections.abc import Callable, Sequence

from emucoll.errors import UsageError
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.check.run import modules_of
from emucoll.harness.scaling.check.spec import Run
from emucoll.harness.scaling.check.worktrees import (
    SideBySide,
    checked_out,
    is_revision,
    working_tree,
)
from emucoll.harness.scaling.compare.operands import Pair, Runs


def are_revisions(names: Sequence[str]) -> bool:
    """Return whether `names` are two git revisions and not files."""
    return len(names) == 2 and all(not os.path.exists(n) and is_revision(n) for n in names)


def run_revisions(
    base: str,
    candidate: str,
    runs: Sequence[Run],
    repeat: int,
    progress: Callable[[str, float], None] = lambda *_: None,
) -> Pair:
    """Make each of `runs` `repeat` times in both revisions at the same time; simulated runs have no
    noise and are made once. `progress` is called with the current run and the share that is done.
    Raises UsageError if a revision cannot be checked out, or cannot run its own code.
    """
    here = working_tree()
    results: tuple[list[RunResult], list[RunResult]] = ([], [])
    with (
        checked_out(here, base) as old,
        checked_out(here, candidate) as new,
        SideBySide(here, [old, new], modules_of(runs)) as side_by_side,
    ):
        trees = old, new
        pending = [
            run
            for number in range(repeat)
            for run in runs
            if number == 0 or run.spec.world != "virtual"
        ]
        for done, run in enumerate(pending):
            progress(" ".join(run.words), done / len(pending))
            order = 1 if done % 2 else -1  # the tree that starts first alternates
            pair = side_by_side.run([(tree, run.words) for tree in trees[::order]])[::order]
            missing = set.intersection(*(side_by_side.imports[tree].missing for tree in trees))
            if missing and not any(result.ok for result in pair):
                raise UsageError(
                    f"neither revision has the module {min(missing)}, which a run imports\n"
                    "commit it to both, or move it out of the repository and put it on PYTHONPATH"
                )
            for side, result in zip(results, pair, strict=True):
                side.append(result)
        names = old.name, new.name
    before, after = (Runs(*side, is_sweep=True) for side in zip(names, results, strict=True))
    return Pair(before, after, in_pairs=True)
