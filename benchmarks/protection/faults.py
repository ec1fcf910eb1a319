"""Samples small faults in the source, plants them one at a time, and runs tests against them."""

import ast
import random
import re
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import NamedTuple

_WRONG_OPERATORS: dict[type[ast.AST], type[ast.AST]] = {
    ast.Add: ast.Sub,
    ast.Sub: ast.Add,
    ast.Mult: ast.FloorDiv,
    ast.Div: ast.Mult,
    ast.FloorDiv: ast.Mult,
    ast.And: ast.Or,
    ast.Or: ast.And,
    ast.Eq: ast.NotEq,
    ast.NotEq: ast.Eq,
    ast.Lt: ast.GtE,
    ast.LtE: ast.Gt,
    ast.Gt: ast.LtE,
    ast.GtE: ast.Lt,
    ast.In: ast.NotIn,
    ast.NotIn: ast.In,
    ast.Is: ast.IsNot,
    ast.IsNot: ast.Is,
}


class Fault(NamedTuple):
    """A wrong expression in place of the right one. `start` counts bytes, as `ast` does."""

    file: str
    line: int
    start: int
    right: str
    wrong: str

    def __str__(self) -> str:
        return f"{self.file}:{self.line}: {self.wrong}"


def sample_faults(
    files: Sequence[Path], count: int, seed: int, since: str | None = None
) -> list[Fault]:
    """Return `count` faults, each in another file. Larger files are more likely to get one. With
    `since`, half of them are in the lines that have changed since that commit.
    """
    candidates = [fault for file in files for fault in possible_faults(file)]
    random.Random(seed).shuffle(candidates)
    if since is None:
        return _one_per_file(candidates)[:count]
    changed = {str(file): _changed_lines(file, since) for file in files}
    new = _one_per_file([fault for fault in candidates if fault.line in changed[fault.file]])
    old = [fault for fault in candidates if fault.line not in changed[fault.file]]
    return _one_per_file(new[: count // 2] + old)[:count]


def _one_per_file(faults: Sequence[Fault]) -> list[Fault]:
    by_file: dict[str, Fault] = {}
    for fault in faults:
        by_file.setdefault(fault.file, fault)
    return list(by_file.values())


def _changed_lines(file: Path, since: str) -> set[int]:
    diff = subprocess.check_output(["git", "diff", "-U0", since, "--", file], text=True)
    lines: set[int] = set()
    for first, length in re.findall(r"^@@ \S+ \+(\d+),?(\d*)", diff, re.MULTILINE):
        lines.update(range(int(first), int(first) + int(length or 1)))
    return lines


def possible_faults(file: Path) -> list[Fault]:
    """Return the faults that one expression on one line of a function can have."""
    nodes = ast.walk(ast.parse(file.read_bytes()))
    bodies = [
        node.body for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    ]
    faults, lines = set(), file.read_bytes().splitlines()
    for node in (node for body in bodies for statement in body for node in ast.walk(statement)):
        is_on_one_line = isinstance(node, ast.expr) and node.lineno == node.end_lineno
        if is_on_one_line and (wrong := _wrong_expression(node)) is not None:
            right = lines[node.lineno - 1][node.col_offset : node.end_col_offset].decode()
            faults.add(Fault(str(file), node.lineno, node.col_offset, right, wrong))
    # Before Python 3.12, positions inside f-strings are not reliable.
    return sorted(fault for fault in faults if not re.search(rb"\bf[\"']", lines[fault.line - 1]))


def _wrong_expression(node: ast.AST) -> str | None:
    """Return the expression with another operator or number, or without its `not`."""
    match node:
        case ast.BinOp(left, op, right) if type(op) in _WRONG_OPERATORS:
            wrong: ast.AST = ast.BinOp(left, _WRONG_OPERATORS[type(op)](), right)
        case ast.BoolOp(op, values):
            wrong = ast.BoolOp(_WRONG_OPERATORS[type(op)](), values)
        case ast.Compare(left, [op], operands):
            wrong = ast.Compare(left, [_WRONG_OPERATORS[type(op)]()], operands)
        case ast.UnaryOp(ast.Not(), operand):
            wrong = operand
        case ast.Constant(bool(value)):
            wrong = ast.Constant(not value)
        case ast.Constant(int(value)):
            wrong = ast.Constant(value + 1)
        case _:
            return None
    return f"({ast.unparse(wrong)})"


@contextmanager
def planted(fault: Fault) -> Iterator[None]:
    """Put the fault into its file for the duration of a `with` block."""
    file = Path(fault.file)
    original = file.read_bytes()
    lines = original.splitlines(keepends=True)
    line, right = b"".join(lines[fault.line - 1 : fault.line]), fault.right.encode()
    before, rest = line[: fault.start], line[fault.start :]
    if not rest.startswith(right):
        raise SystemExit(f"{fault.file}:{fault.line} has changed: expected `{fault.right}` there.")
    lines[fault.line - 1] = before + fault.wrong.encode() + rest.removeprefix(right)
    try:
        file.write_bytes(b"".join(lines))
        yield
    finally:
        file.write_bytes(original)


def find_catching_test(fault: Fault, tests: Sequence[str]) -> str | None:
    """Return the first of `tests` that fails with the fault and passes without it, or None."""
    remaining = list(tests)
    while remaining:
        with planted(fault):
            failed = _first_failure(remaining)
        if failed is None or _first_failure([failed]) is None:
            return failed
        remaining = remaining[remaining.index(failed) + 1 :]  # it fails anyway
    return None


def _first_failure(tests: Sequence[str]) -> str | None:
    """Run tests in the given order until one fails, and return that one."""
    with NamedTemporaryFile("w+") as listing:
        listing.write("\n".join(tests))
        listing.flush()
        files = dict.fromkeys(test.partition("::")[0] for test in tests)
        selection = ("-m", "", "-p", "benchmarks.protection.selector", "--tests-in", listing.name)
        command = [sys.executable, "-m", "pytest", "-x", *selection, *files]
        done = subprocess.run(command, capture_output=True, text=True)
        if done.returncode == 0:
            return None
        # The selector has left the id of the test that began last, also if that one has crashed.
        return Path(listing.name).read_text().partition("\n")[0]
