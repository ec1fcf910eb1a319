"""Compares two revisions of a repository: runs the same commands in a checkout of each, in
pairs.
"""

import os
from collections.abc import Callable, Sequence

from emucoll.errors import UsageError
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.check.checkouts.libraries import Libraries
from emucoll.harness.scaling.check.checkouts.worktrees import (
    SideBySide,
    Tree,
    is_revision,
    temporary_worktree,
    working_tree,
)
from emucoll.harness.scaling.check.spec import Run
from emucoll.harness.scaling.compare.operands import Pair, Runs
from emucoll.harness.scaling.profile.options import DEFAULT_TARGET
from emucoll.harness.scaling.profile.target_flame_graph import NO_DIFFERENCE, difference_svg


def are_revisions(names: Sequence[str]) -> bool:
    """Return whether `names` are two git revisions and not files."""
    return len(names) == 2 and all(not os.path.exists(name) and is_revision(name) for name in names)


def run_revisions(
    base: str,
    candidate: str,
    runs: Sequence[Run],
    repeat: int,
    progress: Callable[[str, float], None] = lambda *_: None,
    draws_difference: bool = False,
) -> Pair:
    """Make each of `runs` `repeat` times in both revisions at the same time; simulated runs have no
    noise and are made once. `progress` is called with the current run and the share that is done.
    With `draws_difference`, the first of the user's programs or algorithms is also profiled.
    Raises UsageError if a revision cannot be checked out or built, or cannot run its own code.
    """
    profiled = [run for run in runs if draws_difference and run.can_be_profiled]
    if draws_difference and not profiled:
        raise UsageError("--flame-graph needs runs with a program or an algorithm of yours")
    here = working_tree()
    schedule = [run for turn in range(repeat) for run in runs if turn == 0 or not run.is_simulated]
    pairs: list[dict[Tree, RunResult]] = []
    # `here` is the working tree. It only identifies the repository, and does not run.
    with (
        temporary_worktree(here, base, copies_unchanged=False) as old_tree,
        temporary_worktree(here, candidate, copies_unchanged=False) as new_tree,
        SideBySide(here, [old_tree, new_tree], runs) as side_by_side,
    ):
        libraries = Libraries(runs, side_by_side.trees)
        for tree in (new_tree, old_tree):
            libraries.prepare(tree, progress)
        for done, run in enumerate(schedule):
            progress(" ".join(run.words), done / len(schedule) / (2 if profiled else 1))
            # The tree that starts first alternates, so that the order favours neither.
            pairs += side_by_side.run_in_all_trees([run.words], reverse=done % 2 == 0)
            for tree, result in pairs[-1].items():
                libraries.verify(tree, run, result)
            # These are the modules that neither revision could import.
            missing = (
                side_by_side.imports[old_tree].missing & side_by_side.imports[new_tree].missing
            )
            if missing and not any(result.ok for result in pairs[-1].values()):
                raise UsageError(
                    f"neither revision has the module {min(missing)}, which a run imports\n"
                    "Commit it to both, or move it out of the repository and put it on PYTHONPATH."
                )
        svg = None
        if profiled:

            def report(tree: Tree, stage: str, share: float) -> None:
                progress(f"profiling {tree.name}: {stage}", (1 + min(0.98, share)) / 2)

            # The brief profiles of a check end too early to give a computation's time a figure.
            arguments = ("profile", *profiled[0].profile_options(DEFAULT_TARGET))
            commands = [(tree, arguments) for tree in side_by_side.trees]
            svg = difference_svg(*side_by_side.profile(commands, report))
    warnings = [*libraries.warnings(), *([NO_DIFFERENCE] if profiled and svg is None else [])]
    # Each side is a set of several runs, like the result of a sweep.
    base_runs, candidate_runs = (
        Runs(tree.name, [pair[tree] for pair in pairs], is_sweep=True)
        for tree in (old_tree, new_tree)
    )
    return Pair(
        base_runs, candidate_runs, in_pairs=True, warnings=tuple(warnings), difference_svg=svg
    )
