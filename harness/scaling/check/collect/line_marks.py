"""Makes a process note which of the changed statements it executes, and how the conditions around
them come out.

This file is copied beside the import hook, so it may import only the standard library. The notes
are bytes of a file that all processes map, so none is lost if a process is killed. Whoever compiles
the user's code has to do so with `SourceFileLoader.source_to_code`.
"""

import ast
import builtins
import hashlib
import json
import marshal
import mmap
import os
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from types import CodeType
from typing import Any

MARKS_FILE, FLAGS_SUFFIX = "marks.json", ".flags"
_FLAGS = "__emucoll_flags__"


def key_of(node: ast.stmt | ast.expr) -> str:
    """Return what identifies a statement or a condition within its file."""
    place = f"{node.lineno}:{node.col_offset}:{node.end_lineno}:{node.end_col_offset}"
    return f"{type(node).__name__}:{place}"


def key_of_value(node: ast.expr) -> str:
    """Return what identifies an expression of which only the evaluation is noted."""
    return f"value of {key_of(node)}"


class _Marker(ast.NodeTransformer):
    """Adds the notes without calling a function, which a profile would take for the user's.

    A statement has one flag. A condition has one for false, followed by one for true.
    """

    def __init__(self, flags: dict[str, int]) -> None:
        self._flags = flags
        self._lines = {int(key.split(":")[1]) for key in flags}

    def visit(self, node: ast.AST) -> ast.AST | list[ast.AST]:
        self.generic_visit(node)
        # Other instrumentation adds nodes that have no place yet.
        if (
            not isinstance(node, ast.stmt | ast.expr)
            or getattr(node, "lineno", 0) not in self._lines
        ):
            return node
        flag = self._flags.get(key_of(node))
        if isinstance(node, ast.expr) and key_of_value(node) in self._flags:
            note = _parse_at(f"{_FLAGS}.__setitem__({self._flags[key_of_value(node)]}, 1)", node)
            assert isinstance(note, ast.Expr)
            node = ast.copy_location(ast.BoolOp(ast.Or(), [note.value, node]), node)
        if flag is None:
            return node
        if isinstance(node, ast.stmt):
            return [_parse_at(f"{_FLAGS}[{flag}] = 1", node), node]
        note_false, note_true = (f"{_FLAGS}.__setitem__({flag + step}, 1)" for step in (0, 1))
        choice = _parse_at(f"not {note_true} if ... else {note_false}", node)
        assert isinstance(choice, ast.Expr) and isinstance(choice.value, ast.IfExp)
        choice.value.test = node
        return choice.value


def _parse_at(source: str, place: ast.AST) -> ast.stmt:
    statement = ast.parse(source).body[0]
    for node in ast.walk(statement):
        ast.copy_location(node, place)
    return statement


def install(folder: str) -> None:
    """Mark the files that are listed in `folder`, whenever this process compiles them."""
    with open(os.path.join(folder, MARKS_FILE), encoding="utf-8") as stored:
        count, flags_by_file = json.load(stored)
    # Machines do not share the pages of a mapped file, so each has its own.
    with open(os.path.join(folder, os.uname().nodename + FLAGS_SUFFIX), "a+b") as file:
        file.truncate(count)
        setattr(builtins, _FLAGS, mmap.mmap(file.fileno(), count))
    names = set(map(os.path.basename, flags_by_file))
    get_code, source_to_code = SourceFileLoader.get_code, SourceFileLoader.source_to_code

    def flags_of(path: Any) -> dict[str, int] | None:
        is_possible = os.path.basename(path) in names  # resolving every path would slow imports
        return flags_by_file.get(os.path.realpath(path)) if is_possible else None

    def get_marked_code(loader: Any, name: str) -> CodeType | None:
        path = loader.get_filename(name)
        if flags_of(path) is None:
            return get_code(loader, name)
        # Python's own cache lacks the marks, and must not get them.
        cached = os.path.join(folder, f"{hashlib.sha256(os.fsencode(path)).hexdigest()}.code")
        with suppress(OSError, EOFError), open(cached, "rb") as file:
            code: CodeType = marshal.load(file)
            return code
        code = compile_with_marks(loader, loader.get_data(path), path)
        with suppress(OSError), open(cached, "xb") as file:  # a reader of a part gets EOFError
            marshal.dump(code, file)
        return code

    def compile_with_marks(
        loader: Any, source: Any, path: Any, *more: Any, **options: Any
    ) -> CodeType:
        if (flags := flags_of(path)) is not None:
            tree = source if isinstance(source, ast.AST) else ast.parse(source, path)
            source = _Marker(flags).visit(tree)
        return source_to_code(loader, source, path, *more, **options)

    SourceFileLoader.get_code = get_marked_code  # type: ignore[method-assign, assignment]
    SourceFileLoader.source_to_code = compile_with_marks  # type: ignore[method-assign, assignment]
