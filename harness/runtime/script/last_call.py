"""Tells from the source whether a call is the last thing that a script does."""

import ast
import linecache
from functools import cache

from emucoll.harness.runtime.script.lines import is_worth_naming
from emucoll.harness.runtime.script.messages import Frame, Stack

_CLOSING_CALLS = ("destroy_process_group", "get_rank", "print")
"""Scripts often call these after their last barrier. They use neither files nor other ranks."""
_LOOPS = (ast.For, ast.While, ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)


def is_last_call(stack: Stack) -> bool:
    """Return whether no function on the stack has another call to make. If in doubt, one has."""
    return all(_is_last_in_function(frame) for frame in stack if is_worth_naming(frame))


@cache
def _is_last_in_function(frame: Frame) -> bool:
    try:
        scope: ast.AST = ast.parse("".join(linecache.getlines(frame.file)))
    except SyntaxError, ValueError:
        return False
    for node in ast.walk(scope):  # inner functions come after outer ones
        if isinstance(node, ast.FunctionDef) and _spans(node, frame.line):
            scope = node
    remaining_calls = []
    for node in ast.walk(scope):
        if isinstance(node, _LOOPS) and _spans(node, frame.line):
            return False
        if isinstance(node, ast.Call) and (node.end_lineno or 0) >= frame.line:
            remaining_calls.append(ast.unparse(node.func).rpartition(".")[2])
    # The call that is under way is among them.
    return sum(name not in _CLOSING_CALLS for name in remaining_calls) == 1


def _spans(node: ast.stmt | ast.expr, line: int) -> bool:
    return node.lineno <= line <= (node.end_lineno or 0)
