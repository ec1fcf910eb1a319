"""Finds the statements that ranks can skip, by trying that in smaller jobs.

A statement can be skipped if the job then sends the same messages at the same times, and leaves the
same values in the store. A statement that fails because it needs a skipped one is skipped as well.
"""

import ast
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from time import process_time
from traceback import walk_tb
from typing import NamedTuple

import msgspec

from emucoll.collectives import CoroutineAllGather
from emucoll.collectives.dry_run import DryRun
from emucoll.errors import AlgorithmError, EmucollError
from emucoll.harness.runtime.statement_marks import guard_statements
from emucoll.harness.runtime.statements import Module
from emucoll.harness.scaling.profile.causes.measure.branches import statements_to_mark
from emucoll.harness.scaling.profile.causes.measure.sampled.observation import (
    SkippedStatement,
    Stack,
)
from emucoll.harness.scaling.profile.causes.measure.sampled.running import (
    KnowsRunningRank,
    progress_of,
    running_rank,
)
from emucoll.harness.scaling.profile.causes.measure.sampled.skipping import Skipper
from emucoll.harness.scaling.profile.causes.users_lines import line_of
from emucoll.harness.scaling.profile.simulate import setting_of
from emucoll.harness.scaling.profile.spec import NO_ALLGATHER, ProfileSpec
from emucoll.harness.scaling.project.budget import OverBudget, within_budget
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.resolved import resolve
from emucoll.loading import is_path
from emucoll.rank import Rank
from emucoll.source_files import is_own_file

_SMALL_LIMITS, _LARGE_LIMITS = (32, 128), (2048, 16384)
"""The most ranks of the trial jobs. In the small ones, all ranks can execute the whole code. The
large ones are needed for statements that only the leaders of large groups reach.
"""
_TRIAL_S, _SEARCH_S = 10.0, 30.0
"""The CPU time of one job and of the whole search. A formation of 16,384 ranks takes 7 s."""
_MAX_DEPENDENTS = 8
_LEAVES_FUNCTION = ast.Await | ast.AsyncFor | ast.AsyncWith | ast.Yield | ast.YieldFrom | ast.Return
_DECLARES = ast.Global | ast.Nonlocal


class _Outcome(NamedTuple):
    """What a trial job has shown."""

    messages: object | None
    """It is equal for jobs with the same messages, and None if the job has not finished."""
    raised_at: Stack = ()


class _Run(KnowsRunningRank):
    error: BaseException | None = None

    def rank_failed(self, rank: Rank, error: BaseException) -> None:
        """See VirtualRun."""
        self.error = self.error or error
        super().rank_failed(rank, error)


_skipper: Skipper | None = None
_guarded_files: set[str] = set()


def _note_event(event: str, arguments: tuple[object, ...]) -> None:
    if _skipper is not None:
        _skipper.note_event(event, arguments)


def install(statements: Sequence[SkippedStatement], skipper: Skipper) -> None:
    """Let `skipper` decide about these statements from now on, and about no others."""
    global _skipper
    if _skipper is None:  # an audit hook cannot be removed, so there is one for all skippers
        sys.addaudithook(_note_event)
    _skipper = skipper
    _guarded_files.update(statement.file for statement in statements)
    for file in _guarded_files:
        numbers = {
            (statement.line, statement.column): number
            for number, statement in enumerate(statements)
            if statement.file == file
        }
        guard_statements(file, numbers, skipper, statements_to_mark)


def find_skippable(
    spec: ProfileSpec, n: int, known: Sequence[SkippedStatement], slow_stacks: Sequence[Stack]
) -> list[SkippedStatement]:
    """Return `known` with the statements around slow stacks that a job of `n` ranks can skip."""
    search, skipped = _Search(spec, n), list(known)
    for stack in slow_stacks:
        candidates = _candidates(stack)
        if {candidate[:3] for candidate in candidates} & {statement[:3] for statement in skipped}:
            # It was needed for another statement, or is within one. Either way it is slow itself.
            skipped = [_as_slow(statement, candidates) for statement in skipped]
            continue
        for candidate in candidates:
            if (verified := search.verify([*skipped, candidate])) is not None:
                skipped = verified
                break
    return skipped


def _as_slow(statement: SkippedStatement, slow: Sequence[SkippedStatement]) -> SkippedStatement:
    marked = statement._replace(is_slow=True)
    return marked if marked in slow else statement


class _Search:
    """Makes the trial jobs for one large job."""

    def __init__(self, spec: ProfileSpec, n: int) -> None:
        self._spec, self._n = spec, n
        self._run: _Run | None = None
        self._left_s = _SEARCH_S
        self._simulate(min(spec.n))  # this imports the modules that are to be changed
        self._whole = {size: self._simulate(size) for size in self._sizes(_SMALL_LIMITS)}

    def _sizes(self, limits: Sequence[int]) -> list[int]:
        """Halve the large job, so that the sizes have its factors, which the code may need."""
        halvings = (max(1, ((self._n - 1) // limit).bit_length()) for limit in limits)
        return sorted({max(2, self._n >> count) for count in halvings})

    def verify(self, statements: list[SkippedStatement]) -> list[SkippedStatement] | None:
        """Return the statements with those that depend on the last one, or None if skipping them
        changes a message, or if no trial job reaches that one.
        """
        number, is_reached = len(statements) - 1, False
        for size in sorted({*self._whole, *self._sizes(_LARGE_LIMITS)}):
            if size in self._whole and self._whole[size].messages is None:
                continue  # the code need not work at this size
            if is_reached and size not in self._whole:
                break
            for _ in range(_MAX_DEPENDENTS):
                without, skipper = self._simulate_with(statements, size, skips_all=True)
                dependent = _dependent(without.raised_at, statements)
                if dependent is None:
                    break
                statements = [*statements, dependent]
            if without.messages is None:
                return None
            if not skipper.has_reached(number):
                continue
            is_reached = True
            # In a large job, only the few ranks that are timed can execute the whole code.
            mixed, skipper = self._simulate_with(statements, size, skips_all=False)
            expected = self._whole.get(size, mixed).messages
            if skipper.has_side_effect or not without.messages == mixed.messages == expected:
                return None
        return statements if is_reached else None

    def _simulate_with(
        self, statements: Sequence[SkippedStatement], n: int, skips_all: bool
    ) -> tuple[_Outcome, Skipper]:
        skipper = Skipper(
            statements,
            lambda: running_rank(self._run, n),
            lambda: progress_of(self._run),
            probed_ranks={n - 1},
            skips_all=skips_all,
        )
        install(statements, skipper)
        return self._simulate(n), skipper

    def _simulate(self, n: int) -> _Outcome:
        if self._left_s <= 0:
            return _Outcome(None)
        began_s = process_time()
        try:
            with within_budget(min(_TRIAL_S, self._left_s)):
                return self._list_messages(n)
        except AlgorithmError as error:
            return _Outcome(None, _stack_of(error.__cause__))
        except (EmucollError, OverBudget):
            return _Outcome(None)
        finally:
            self._run = None
            self._left_s -= process_time() - began_s

    def _list_messages(self, n: int) -> _Outcome:
        profile, messages = self._spec, list[object]()
        if not profile.workload.forms_ring or is_path(profile.formation or ""):
            alone = profile
            if profile.workload.forms_ring:
                alone = msgspec.structs.replace(profile, allgather=NO_ALLGATHER, record_bytes=None)
            spec = msgspec.structs.replace(alone.virtual_run_spec(n), charge_cpu=False)
            setting = setting_of(spec, find_cluster(profile.cluster, profile.target))
            self._run = run = _Run(resolve(spec), replace(setting, times_only=False))
            if run.run().trouble is not None:
                return _Outcome(None, _stack_of(run.error))
            messages += run.digest(), run.store and run.store.state.content_hashes()
            self._run = None
        for gather in resolve(profile.virtual_run_spec(n)).plan.gathers:
            if isinstance(allgather := gather.schedule, CoroutineAllGather):
                script = DryRun("", allgather.function, n, allgather.ranks_per_host).run()
                messages += script.senders, script.receivers, script.bounds, script.order
        return _Outcome(messages)


def _stack_of(error: BaseException | None) -> Stack:
    frames = walk_tb(error.__traceback__) if error is not None else ()
    return tuple(line_of(frame.f_code, number) for frame, number in frames)


def _candidates(stack: Stack) -> list[SkippedStatement]:
    """Return the statements that lead to a slow stack, the most promising first.

    Those are the loops, from the outermost on, since each saves all iterations of those within.
    The others follow from the innermost on, so that all ranks still take their own branches.
    """
    around = list(_statements_around(stack))
    loops = [found for found, node in around if isinstance(node, ast.For | ast.While)]
    return [*loops, *(found for found, _ in reversed(around) if found not in loops)]


def _dependent(raised_at: Stack, skipped: Sequence[SkippedStatement]) -> SkippedStatement | None:
    """Return the innermost statement that has failed, unless it is skipped already."""
    around = [found for found, _ in _statements_around(raised_at)]
    if not around or around[-1][:3] in {statement[:3] for statement in skipped}:
        return None
    return around[-1]._replace(is_slow=False)


def _statements_around(stack: Stack) -> Iterator[tuple[SkippedStatement, ast.stmt]]:
    """Yield the statements that contain the lines of a stack and only compute, outermost first."""
    for line in stack:
        for statement in _module(line.file).statements if is_own_file(line.file) else ():
            node, function = statement.node, statement.function
            is_around = node.lineno <= line.number <= (node.end_lineno or node.lineno)
            is_in_function = function is not None and function.name == line.function.split(".")[-1]
            if is_around and is_in_function and _only_computes(node):
                yield SkippedStatement(line.file, node.lineno, node.col_offset), node


@cache
def _module(file: str) -> Module:
    return Module(Path(file))


def _only_computes(node: ast.stmt) -> bool:
    """Return whether the function would go on after a statement, and cannot be suspended in it."""
    if isinstance(node, ast.Raise | ast.Pass):
        return False
    if any(isinstance(part, _LEAVES_FUNCTION | _DECLARES) for part in ast.walk(node)):
        return False
    return not _leaves_loop(node)


def _leaves_loop(node: ast.AST) -> bool:
    if isinstance(node, ast.For | ast.While):
        return any(map(_leaves_loop, node.orelse))
    is_jump = isinstance(node, ast.Break | ast.Continue)
    return is_jump or any(map(_leaves_loop, ast.iter_child_nodes(node)))
