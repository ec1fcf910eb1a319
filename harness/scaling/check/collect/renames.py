"""Recognizes a change that only gives other names to variables and functions, or another layout.

Both sides then execute the same instructions, so a difference of their measured times is noise.
"""

import ast
import builtins
import dis
import inspect
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import CodeType

_READS_NAMES = {"locals", "globals", "vars", "dir", "eval", "exec", "f_locals", "__name__"}
"""With these, a name can become a value."""


def differ_only_in_names(files: Sequence[tuple[Path, Path]]) -> bool:
    """Return whether the old and the new versions of some modules are the same code."""
    try:
        modules = [(_compile(old), _compile(new)) for old, new in files]
    except OSError, SyntaxError, ValueError:
        return False
    pairs: list[tuple[CodeType, CodeType]] = []
    for old, new in modules:
        old_codes, new_codes = list(_all_code(old)), list(_all_code(new))
        if len(old_codes) != len(new_codes):
            return False
        pairs += zip(old_codes, new_codes, strict=True)
    if not all(_has_same_instructions(*pair) for pair in pairs):
        return False

    # A method keeps its name, by which it may override another. A global may get an unused one.
    names = {pair for old, new in pairs for pair in zip(old.co_names, new.co_names, strict=True)}
    renamed = {(old, new) for old, new in names if old != new}
    old_names, new_names = {old for old, _ in names}, {new for _, new in names}
    defined = {name for old, _ in modules for name in _names_used_by(old, "STORE_NAME")}
    members = {name for old, _ in pairs for name in _members(old)}
    if not len(renamed) == len(dict(renamed)) == len({new for _, new in renamed}):
        return False
    return all(
        old in defined
        and old not in members | new_names
        and new not in old_names | vars(builtins).keys()
        for old, new in renamed
    )


def _compile(path: Path) -> CodeType:
    tree = ast.parse(path.read_bytes())
    for node in ast.walk(tree):
        if isinstance(node, ast.arg):  # an annotation would keep the parameter's name as a constant
            node.annotation = None
    return compile(ast.unparse(tree), "<module>", "exec", dont_inherit=True)


def _all_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _all_code(constant)


def _has_same_instructions(old: CodeType, new: CodeType) -> bool:
    def shape(code: CodeType) -> object:
        constants = [None if isinstance(each, CodeType) else repr(each) for each in code.co_consts]
        counts = code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount
        return code.co_code, code.co_exceptiontable, code.co_flags, counts, constants

    if shape(old) != shape(new):
        return False
    if old.co_varnames == new.co_varnames:
        return True
    # A caller's keyword would now reach another parameter, or be swallowed by `**options`.
    count = old.co_argcount + old.co_kwonlyargcount
    before, after = old.co_varnames[:count], new.co_varnames[:count]
    has_moved = any(a != b and a in after for a, b in zip(before, after, strict=True))
    is_swallowed = before != after and old.co_flags & inspect.CO_VARKEYWORDS
    return not (has_moved or is_swallowed) and _READS_NAMES.isdisjoint(old.co_names)


def _names_used_by(code: CodeType, *operations: str) -> set[str]:
    return {each.argval for each in dis.get_instructions(code) if each.opname in operations}


def _members(code: CodeType) -> set[str]:
    """Return the attributes that some code uses or defines, and the names that it imports."""
    in_class = ("STORE_NAME",) if code.co_name != "<module>" else ()
    attributes = "LOAD_ATTR", "LOAD_METHOD", "STORE_ATTR", "IMPORT_NAME", "IMPORT_FROM"
    return _names_used_by(code, *attributes, *in_class)
