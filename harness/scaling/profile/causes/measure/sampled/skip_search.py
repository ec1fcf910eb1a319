"""Finds the statements that ranks can skip without any effect on what they communicate.

A slow statement is skipped together with each statement of its function that mentions a variable
which they assign or change. All of them have to only compute, which `effects` proves, so nothing
that is left can tell whether they have run. If one of them returns such a variable, the call of
the function is tried instead.
"""

import ast
from collections import ChainMap
from collections.abc import Iterator
from contextlib import suppress
from itertools import compress
from traceback import walk_stack
from types import FrameType
from typing import NamedTuple

from emucoll.harness.runtime.statements import Function, Statement, name_of
from emucoll.harness.scaling.profile.causes.measure.observation import SkippedStatement
from emucoll.harness.scaling.profile.causes.measure.sampled.effects import (
    UNKNOWN,
    Effects,
    MayHaveEffects,
    definition_of,
    parameters_of,
    parse,
    variables_of,
)
from emucoll.harness.scaling.profile.causes.users_lines import (
    Owner,
    owner_of,
    running_line,
    users_stack,
)
from emucoll.source_files import is_own_file

_LOOPS = ast.For | ast.AsyncFor | ast.While
_LEAVES_FUNCTION = ast.Return | ast.Yield | ast.YieldFrom | Function
"""A `def` is among these, because the function could be called after the statement."""


class _Running(NamedTuple):
    """A statement that a rank is executing."""

    statement: Statement
    frame: FrameType


def find_skippable(frame: FrameType | None) -> list[SkippedStatement]:
    """Return a statement that leads to a running frame, followed by those that have to be skipped
    with it. The list is empty if no such statement can be skipped.
    """
    for statement, owner in _candidates(frame):
        # Looking at the user's objects may raise anything, which is a reason for doubt as well.
        with suppress(Exception):
            file, callers = owner.f_code.co_filename, users_stack(owner)[:-1]
            return [
                SkippedStatement(
                    file, node.lineno, node.col_offset, callers, node is statement.node
                )
                for node in _with_dependents(statement, owner)
            ]
    return []


def _candidates(frame: FrameType | None) -> Iterator[_Running]:
    """Yield the statements that lead to a frame, the most promising first.

    Those within the fewest loops come first, since they save most. Among these, the innermost comes
    first, so that all ranks still take their own branches.
    """
    by_loops: list[list[_Running]] = [[]]
    for running in _running_statements(frame):
        if is_own_file(running.frame.f_code.co_filename):
            by_loops[-1].insert(0, running)
        if _may_catch(running.statement):  # an exception within it may choose the messages
            break
        if isinstance(running.statement.node, _LOOPS):
            by_loops.append([])
    for statements in by_loops:
        yield from statements


def _running_statements(innermost: FrameType | None) -> Iterator[_Running]:
    """Yield the statements that a rank is within, the outermost first."""
    frames = [frame for frame, _ in walk_stack(innermost)]
    for frame in reversed(frames):
        if owner_of(frame.f_code.co_filename) is Owner.EMULATION:
            continue
        with suppress(MayHaveEffects):  # a comprehension or a lambda is a part of its statement
            function, number = definition_of(frame.f_code), running_line(frame).number
            for statement in _statements_of(function, frame):
                if statement.node.lineno <= number <= (statement.node.end_lineno or 0):
                    yield _Running(statement, frame)


def _statements_of(function: Function, frame: FrameType) -> list[Statement]:
    statements = parse(frame.f_code.co_filename).statements
    return [statement for statement in statements if statement.function is function]


def _may_catch(statement: Statement) -> bool:
    """Return whether the code may go on after an exception within a statement."""
    node = statement.node
    if isinstance(node, ast.With | ast.AsyncWith):
        calls = (getattr(item.context_expr, "func", item.context_expr) for item in node.items)
        return any(name_of(call) != "span" for call in calls)
    handlers = getattr(node, "handlers", ())
    return any(not isinstance(handler.body[-1], ast.Raise) for handler in handlers)


def _with_dependents(slow: Statement, frame: FrameType) -> list[ast.stmt]:
    """Return a statement with all that its results reach. Raises MayHaveEffects."""
    function, code = slow.function, frame.f_code
    assert function is not None
    own = variables_of(code) - parameters_of(function)
    unassigned = dict.fromkeys(variables_of(code), UNKNOWN)
    values = ChainMap(frame.f_locals, unassigned, frame.f_globals, frame.f_builtins)
    skipped, results = [slow], set[str]()
    while True:
        nodes, known_results = [statement.node for statement in skipped], set(results)
        for statement in skipped:
            results |= _outlasting(statement, function)
        if any(map(_affects_control_flow, skipped)) or not results <= variables_of(code):
            raise MayHaveEffects
        # What these statements assign, they have made from their other inputs.
        made = own & {name.id for node in nodes for name in _assigned_in(node)}
        try:
            effects = Effects(
                function, nodes, {name: values[name] for name in values.keys() - made}
            )
        except MayHaveEffects as error:
            if error.variable not in own - known_results:
                raise
            results.add(error.variable)  # it is harmless if it was only computed, like a hash
        else:
            if effects.changes_inputs and not effects.mutable_inputs <= own:
                raise MayHaveEffects  # the caller or another function may have the object, too
            results |= own & effects.changed
            if effects.changes_inputs:
                results |= effects.mutable_inputs
        if results == known_results:
            return nodes
        for statement in _statements_of(function, frame):
            if statement not in skipped and _mentions(statement, results):
                skipped.append(statement)


def _assigned_in(top: ast.AST) -> list[ast.Name]:
    names = (node for node in ast.walk(top) if isinstance(node, ast.Name))
    return [name for name in names if not isinstance(name.ctx, ast.Load)]


def _outlasting(statement: Statement, function: Function) -> set[str]:
    """Return the names that a statement assigns, apart from the variables of loops that are used
    nowhere else. Many loops of a function call theirs `i` or `peer`.
    """
    used_elsewhere = set(_outside_of_their_loops(function))
    for around in _enclosing(statement):
        used_elsewhere |= _loop_variables(around.node)
    return {name.id for name in _assigned_in(statement.node)} & used_elsewhere


def _outside_of_their_loops(node: ast.AST, bound: frozenset[str] = frozenset()) -> Iterator[str]:
    """Yield the names in a node, unless a loop around them assigns them."""
    if isinstance(node, ast.Name) and node.id not in bound:
        yield node.id
    before_or_after = [getattr(node, "iter", None), *_else_of_loop(node)]
    for child in ast.iter_child_nodes(node):
        inner = bound if child in before_or_after else bound | _loop_variables(node)
        yield from _outside_of_their_loops(child, inner)


def _else_of_loop(node: ast.AST) -> list[ast.stmt]:
    return node.orelse if isinstance(node, _LOOPS) else []


def _loop_variables(node: ast.AST) -> set[str]:
    loops = [node] if isinstance(node, ast.For | ast.AsyncFor) else getattr(node, "generators", ())
    return {name.id for loop in loops for name in _assigned_in(loop.target)}


def _enclosing(statement: Statement) -> Iterator[Statement]:
    """Yield the statements of the same function that contain a statement."""
    parent = statement.parent
    while parent is not None and parent.function is statement.function:
        yield parent
        parent = parent.parent


def _mentions(statement: Statement, variables: set[str]) -> bool:
    is_definition = isinstance(statement.node, Function | ast.ClassDef)
    parts = list(ast.walk(statement.node)) if is_definition else statement.parts
    initialized = _initialized_by(statement.node)
    names = {part.id for part in parts if isinstance(part, ast.Name) and part not in initialized}
    return not names.isdisjoint(variables | {"locals", "eval"})


def _initialized_by(node: ast.stmt) -> list[ast.expr]:
    """Return the targets of a statement like `blocks, total, seen = comm.have, 0, []` that get a
    constant or an empty container. The statement links them to none of its other variables.
    """
    match node:
        case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)) if len(targets) == len(values):
            if not any(isinstance(part, ast.Starred) for part in (*targets, *values)):
                return list(compress(targets, map(_is_initial_value, values)))
    return []


def _is_initial_value(node: ast.expr) -> bool:
    match node:
        case ast.Constant() | ast.List([]) | ast.Dict([]):
            return True
    return False


def _affects_control_flow(statement: Statement) -> bool:
    """Return whether a statement may decide which other code runs, unless by ending its rank."""
    if any(map(_may_catch, _enclosing(statement))):
        return True
    leaves_function = any(isinstance(node, _LEAVES_FUNCTION) for node in ast.walk(statement.node))
    return leaves_function or _leaves_loop(statement.node)


def _leaves_loop(node: ast.AST) -> bool:
    if isinstance(node, _LOOPS):
        return any(map(_leaves_loop, node.orelse))
    is_jump = isinstance(node, ast.Break | ast.Continue)
    return is_jump or any(map(_leaves_loop, ast.iter_child_nodes(node)))
