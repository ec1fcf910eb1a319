"""Compiles the user's modules so that each of their sites can ask for a shared result.

Each site has a switch among the built-in names, which costs a few nanoseconds to read. While it is
off, as it is outside of a simulation and for a site that has proved quick, the code runs as
written. Otherwise it runs in the same frame and on the same lines, unless there is a result.
"""

import ast
import builtins
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from importlib.machinery import SourceFileLoader
from types import CodeType
from typing import Any

from emucoll.sharing.sites import Site, find_sites
from emucoll.sharing.sources import Source, walk_scope
from emucoll.source_files import is_own_file, parse_source

FIND, TAKE, KEEP, KEEP_VARIABLES = (
    f"__emucoll_{name}__" for name in ("find", "take", "keep", "keep_variables")
)
"""The built-in names of the methods of `Sharing` that the sites call."""
SITES: list[Site] = []
"""All sites of this process. Their code knows them by their position here."""
SOURCES: dict[str, Source] = {}
"""The files that have been compiled, by their path."""
FURTHER_REWRITERS: list[Callable[[str, ast.Module], None]] = []
"""Each gets the path and the tree of a file, which it may change."""
_are_on = False


def switch_of(number: int) -> str:
    """Return the built-in name that says whether a site asks for a result."""
    return f"__emucoll_shares_{number}__"


def received_variable(number: int) -> str:
    """Return the local variable that has `Site.received` while the rest is evaluated."""
    return f"__emucoll_received_{number}__"


def switch_all(are_on: bool) -> None:
    """Switch all sites, including those that will be compiled later."""
    global _are_on
    _are_on = are_on
    vars(builtins).update(dict.fromkeys(map(switch_of, range(len(SITES))), are_on))


@contextmanager
def rewriting_imports() -> Iterator[None]:
    """Rewrite those of the user's own modules that are imported within the block."""
    get_code = SourceFileLoader.get_code

    def get_rewritten_code(loader: SourceFileLoader, name: str) -> CodeType | None:
        file = loader.get_filename(name)
        if not is_own_file(file) or (tree := rewrite(file)) is None:
            return get_code(loader, name)
        return loader.source_to_code(tree, file)  # where a check adds its own marks

    SourceFileLoader.get_code = get_rewritten_code  # type: ignore[assignment, method-assign]
    try:
        yield
    finally:
        SourceFileLoader.get_code = get_code  # type: ignore[method-assign]


def rewrite(file: str) -> ast.Module | None:
    """Return the tree to compile for a file; None if it has an error or is nested too deeply."""
    if (tree := parse_source(file)) is None:
        return None
    try:
        source = Source(file, tree)
        sites = dict(enumerate(find_sites(source), start=len(SITES)))
        rewritten: ast.Module = _Rewriter(sites).copy(tree, {})
    except RecursionError:
        return None
    SOURCES[file] = source
    SITES.extend(sites.values())
    vars(builtins).update(dict.fromkeys(map(switch_of, sites), _are_on))
    for rewriter in FURTHER_REWRITERS:
        rewriter(file, rewritten)
    return rewritten


class _Rewriter:
    """Copies a tree, and adds the code of its sites."""

    def __init__(self, sites: Mapping[int, Site]) -> None:
        self._sites = sites
        self._numbers: dict[tuple[str, ast.AST], int] = {
            (site.kind, site.nodes[0]): number for number, site in sites.items()
        }
        self._returns = {
            node: number
            for number, site in sites.items()
            if site.kind == "body"
            for node in walk_scope(site.nodes)
            if isinstance(node, ast.Return)
        }

    def copy(self, node: Any, variables: Mapping[ast.AST, str]) -> Any:
        """`variables` has those that stand for expressions which have been evaluated already."""
        if isinstance(node, list):
            is_block = node and isinstance(node[0], ast.stmt)
            return self._block(node) if is_block else [self.copy(part, variables) for part in node]
        if not isinstance(node, ast.AST):
            return node
        if node in variables:
            return _expression(variables[node], node)
        if (number := self._numbers.get(("expression", node))) is None:
            return self._plain_copy(node, variables)
        shared = f"({TAKE}() if {FIND}({number}) else {KEEP}({number}, ...))"
        if (received := self._sites[number].received) is None:
            parts = [self._plain_copy(node, variables)]
        else:
            name = received_variable(number)
            shared = f"(({name} := ...), {shared}, ({name} := None))[1]"
            rest = self._plain_copy(node, {**variables, received: name})
            parts = [self.copy(received, variables), rest]
        plain = self._plain_copy(node, variables)
        choice = f"{shared} if {switch_of(number)} else ..."
        if isinstance(self._sites[number].source.parents[node], ast.Expr):
            # Python gives no line to discarding the value of a choice. A warning may need one.
            choice = f"[{choice}][0]"
        return _expression(choice, node, *parts, plain)

    def _plain_copy(self, node: ast.AST, variables: Mapping[ast.AST, str]) -> Any:
        fields = {name: self.copy(value, variables) for name, value in ast.iter_fields(node)}
        return ast.copy_location(type(node)(**fields), node)

    def _block(self, block: list[ast.stmt]) -> list[ast.stmt]:
        statements: list[ast.stmt] = []
        index, ending = 0, []
        while index < len(block):
            first = block[index]
            if (number := self._numbers.get(("body", first))) is not None:
                asking = f"if {switch_of(number)} and {FIND}({number}): return {TAKE}()"
                statements += parse_statements(asking, first)
                ending = [self._return(number, None, parse_statements("pass", block[-1])[0])]
            if (number := self._numbers.get(("statements", first))) is not None:
                statements += self._shared_statements(number)
                index += len(self._sites[number].nodes)
                continue
            if isinstance(first, ast.Return) and first in self._returns:
                statements.append(self._return(self._returns[first], first.value, first))
            else:
                statements.append(self.copy(first, {}))
            index += 1
        return statements + ending

    def _return(self, number: int, value: ast.expr | None, place: ast.stmt) -> ast.stmt:
        result = "..." if value else "None"
        kept = f"{KEEP}({number}, {result}) if {switch_of(number)} else {result}"
        parts = [self.copy(value, {}) for _ in range(2) if value]
        return ast.copy_location(ast.Return(_expression(kept, place, *parts)), place)

    def _shared_statements(self, number: int) -> list[ast.stmt]:
        site, switch = self._sites[number], switch_of(number)
        taking = f"[{', '.join(name.id for name in site.outputs)}] = {TAKE}()"
        [choice] = parse_statements(f"if {switch} and {FIND}({number}): {taking}", site.nodes[0])
        keeping = f"if {switch} and {KEEP_VARIABLES}({number}): {taking}"
        assert isinstance(choice, ast.If)
        choice.orelse = [self.copy(node, {}) for node in site.nodes]
        choice.orelse += parse_statements(keeping, site.nodes[0])
        return [choice]


class _Filler(ast.NodeTransformer):
    """Puts parts in the place of each `...`, in the order of the text."""

    def __init__(self, parts: Mapping[ast.AST, ast.expr]) -> None:
        self._parts = parts

    def visit(self, node: ast.AST) -> ast.AST:
        return self._parts.get(node) or self.generic_visit(node)


def parse_statements(text: str, place: Any, *parts: ast.expr) -> list[ast.stmt]:
    """Parse new code. It has no width, so that nothing takes it for the user's code at `place`."""
    tree = ast.parse(text)
    holes = [
        node for node in ast.walk(tree) if isinstance(node, ast.Constant) and node.value is ...
    ]
    holes.sort(key=lambda hole: hole.col_offset)
    for node in ast.walk(tree):
        vars(node).update(lineno=place.lineno, end_lineno=place.lineno)
        vars(node).update(col_offset=place.col_offset, end_col_offset=place.col_offset)
    _Filler(dict(zip(holes, parts, strict=True))).visit(tree)
    return tree.body


def _expression(text: str, place: ast.AST, *parts: ast.expr) -> ast.expr:
    [statement] = parse_statements(text, place, *parts)
    assert isinstance(statement, ast.Expr)
    return statement.value
