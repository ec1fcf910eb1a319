"""Only a workload's own modules and the tables know which kind of workload runs.

Other code asks the `Workload` what it needs to know, or looks it up in its layer's `workloads.py`.
It may still test an optional part of a result, such as `result.script`, in order to read that part.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from emucoll.harness.spec.workloads import WORKLOADS

OWN_MODULES = re.compile(r"(^|/)(script|librar|program|spec/emulated)|/workloads\.py$")
"""The modules and packages that are named after a workload, and the tables."""
OTHER_OPTIONS = {
    "diagnosis/lab/": {"library", "plan"},
    "resilience/": {"plan"},
    "scaling/calibrate/": {"plan"},
    "scaling/project/": {"plan"},
    "scaling/validate/": {"plan"},
}
"""Commands with specs of their own, in which a field of the same name chooses no workload. For
example, the `plan` of a projection lists plans, which it compares with formations.
"""

FIELDS = {workload.kind for workload in WORKLOADS} - {"formation"}  # every spec has a formation
CLASSES = {workload.__name__ for workload in WORKLOADS}
KINDS = "|".join(sorted(FIELDS))
COMPARISONS = re.compile(
    rf"(?i:workload\w*(\(.*\))?)\.(kind|noun) (==|!=|in|not in) "
    rf"|\.real (==|!=|in|not in) .*'bootstrap'"
    rf"|\.formation(\.name)? (==|!=) (PROGRAM|FORMATION|'({KINDS})')"
    rf"|^'({KINDS})' (not )?in "
)
SPECS = re.compile(r"(spec|job|options|fields)$")
"""The names of what holds options. Any test of its fields asks for the kind."""


def conditions(node: ast.AST) -> Iterator[ast.expr]:
    """Yield the expressions whose truth or presence this node tests."""
    match node:
        case ast.If(test) | ast.IfExp(test) | ast.While(test) | ast.UnaryOp(ast.Not(), test):
            yield from operands(test)
        case ast.comprehension(ifs=tests):
            for test in tests:
                yield from operands(test)
        case ast.Compare(left, [ast.Is() | ast.IsNot()]):
            yield from operands(left)
        case ast.BoolOp(ast.And()):
            yield from operands(node)
        case ast.BoolOp(ast.Or(), values):
            # `spec.script or spec.program` chooses a value, and no behaviour.
            if any(isinstance(value, ast.Compare | ast.Name) for value in values[:-1]):
                yield from operands(node)
        case ast.Call(ast.Name("bool" | "any" | "all"), [argument]):
            yield from operands(argument)


def operands(test: ast.expr) -> Iterator[ast.expr]:
    match test:
        case ast.BoolOp(values=values):
            for value in values:
                yield from operands(value)
        case ast.GeneratorExp(elt=inner) | ast.NamedExpr(value=inner):
            yield from operands(inner)
        case _:
            yield test


def field_of(node: ast.AST, fields: set[str]) -> tuple[str, str] | None:
    """Return the owner and the name of `owner.name`, `owner["name"]` or `owner.get("name")`,
    if the name is one of `fields`.
    """
    match node:
        case (
            ast.Attribute(owner, name)
            | ast.Subscript(owner, ast.Constant(str(name)))
            | ast.Call(ast.Attribute(owner, "get"), [ast.Constant(str(name))])
        ) if name in fields:
            return ast.unparse(owner), name
    return None


def questions(function: ast.AST, fields: set[str]) -> set[str]:
    """Return the expressions with which a function asks for the kind."""
    nodes = list(ast.walk(function))
    tests = {test for node in nodes for test in conditions(node)}
    read = {field_of(node, fields) for node in nodes if node not in tests}
    read |= {field_of(node.value, fields) for node in nodes if isinstance(node, ast.NamedExpr)}
    found = set()
    for node in nodes:
        field = field_of(node, fields)
        if node in tests and field is not None:
            if SPECS.search(field[0]) or field not in read:
                found.add(ast.unparse(node))
        elif isinstance(node, ast.Name) and node.id in CLASSES:
            found.add(node.id)
        elif isinstance(node, ast.Compare) and COMPARISONS.search(ast.unparse(node)):
            found.add(ast.unparse(node))
    return found


def statements(body: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the functions, methods and other statements of a module."""
    for statement in body:
        if isinstance(statement, ast.ClassDef):
            yield from statements(statement.body)
        else:
            yield statement


@pytest.mark.ci
def test_no_other_code_asks_for_the_kind(repository: Path) -> None:
    found = {}
    for path in (repository / "harness").rglob("*.py"):
        name, source = path.relative_to(repository / "harness").as_posix(), path.read_text()
        if OWN_MODULES.search(name):
            continue
        others = (names for folder, names in OTHER_OPTIONS.items() if name.startswith(folder))
        fields = FIELDS.difference(*others)
        for statement in statements(ast.parse(source).body):
            if asked := questions(statement, fields):
                found[f"{name}: {getattr(statement, 'name', statement.lineno)}"] = asked
    assert found == {}


@pytest.mark.parametrize(
    "code",
    [
        "if spec.script is not None: run(spec.script)",
        "path = [] if self._spec.program else None",
        "needs_ranks = has_peers or spec.program",
        "any(run.spec.library for run in runs)",
        "[run for run in runs if not run.spec.plan]",
        "start(bool(options.get('program')))",
        "'library' in table",
        "spec.real == 'bootstrap'",
        "spec.formation == PROGRAM",
        "workload_of(spec).kind in ('plan', 'script')",
        "isinstance(workload, ScriptWorkload)",
        "if result.script is None: draw_ranks()",
    ],
)
def test_a_question_for_the_kind_is_found(code: str) -> None:
    assert questions(ast.parse(code), FIELDS)


@pytest.mark.parametrize(
    "code",
    [
        "files = [] if result.script is None else result.script.files",
        "name = spec.script or spec.program",
        "if workload.uses_workers: start()",
    ],
)
def test_reading_an_optional_part_is_allowed(code: str) -> None:
    assert not questions(ast.parse(code), FIELDS)
