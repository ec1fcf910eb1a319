"""Finds the user's own modules that a program, a script, an algorithm or a plan imports.

The source is read and not run, because an import inside a function happens only in the workers.
"""

import ast
import os
import sys
import warnings
from collections.abc import Iterable, Iterator
from contextlib import suppress
from importlib.machinery import PathFinder
from importlib.util import find_spec, resolve_name
from pathlib import Path
from typing import NamedTuple

from emucoll import harness
from emucoll.harness.spec.script import script_file
from emucoll.programs.patching import namespace
from emucoll.source_files import is_users_file

_HARNESS_FOLDER = os.path.dirname(harness.__file__) + os.sep
"""In a checkout of emucoll, this folder is not inside the package's."""
_CONFIGURATIONS = (".toml", ".yaml", ".yml", ".py")
"""An argument with another ending, such as `.json`, may well be a file that the script writes."""
_IMPORT_FUNCTIONS = ("import_module", "__import__")


class _Location(NamedTuple):
    file: str | None
    """None for a namespace package, and for a module that is built in or does not exist."""
    folders: list[str]
    """Where the submodules of a package are."""


def own_modules(roots: Iterable[str]) -> dict[str, str]:
    """Return the file of each module in `roots`, and of each of the user's own modules that these
    import directly or indirectly, by module name. Of the installed packages, only those of `roots`
    count as the user's own.
    """
    pending = list(roots)
    named_packages = {name.partition(".")[0] for name in pending}
    files: dict[str, str] = {}
    seen = {""}
    while pending:
        if (name := pending.pop()) in seen:
            continue
        seen.add(name)
        parent = name.rpartition(".")[0]
        pending.append(parent)  # importing a module runs the packages above it
        file, folders = _locate(name)
        if file is not None and _is_own(file, name.partition(".")[0] in named_packages):
            files[name] = file
            pending += _imports_in(file, package=name if folders else parent)
    return files


def script_inputs(script: str, arguments: Iterable[str]) -> list[str]:
    """Return the files of a script that are known before it runs: its own, the configurations
    among its arguments, and the one that has PyTorch's version.
    """
    values = (argument.rpartition("=")[2] for argument in arguments)
    configurations = (value for value in values if value.endswith(_CONFIGURATIONS))
    files = (script_file(script), _locate("torch.version").file, *configurations)
    return [str(file) for file in files if file is not None and os.path.isfile(file)]


def loaded_own_modules(names: Iterable[str]) -> dict[str, str]:
    """Return the files of those of these imported modules that are the user's own, by name."""
    files = {name: _locate(name).file for name in names if name in sys.modules}
    return {name: file for name, file in files.items() if file is not None and _is_own(file)}


def _is_own(file: str, may_be_installed: bool = False) -> bool:
    if not is_users_file(file) or file.startswith(_HARNESS_FOLDER):
        return False
    return (may_be_installed or "-packages" not in file) and os.path.isfile(file)


def _locate(name: str) -> _Location:
    """Return where Python has found a module, or would find it. Nothing is imported."""
    if (module := sys.modules.get(name)) is not None:
        with suppress(AttributeError, TypeError):  # not everything in sys.modules is a module
            # Only the namespace is read, since the attributes of a lazy module would import more.
            file, folders = (namespace(module).get(key) for key in ("__file__", "__path__"))
            return _Location(file if isinstance(file, str) else None, list(folders or ()))
    parent, _, last = name.rpartition(".")
    with suppress(ImportError, ValueError):
        # `find_spec` would import the parent of a dotted name.
        spec = PathFinder.find_spec(last, _locate(parent).folders) if parent else find_spec(name)
        if spec is not None:
            file = spec.origin if spec.has_location else None
            return _Location(file, list(spec.submodule_search_locations or ()))
    return _Location(None, [])


def _imports_in(file: str, package: str) -> Iterator[str]:
    """Yield the absolute names that a file may import. Some are not modules, such as the `a.b` of
    `from a import b` if `b` is a function.
    """
    try:
        with warnings.catch_warnings(action="ignore"):  # the import itself shows them
            tree = ast.parse(Path(file).read_bytes())
    except (OSError, SyntaxError, ValueError, RecursionError):
        return  # an extension module has no source, and a broken module imports nothing
    for node in ast.walk(tree):
        for name in _imported_by(node):
            with suppress(ImportError):  # a relative import that leaves the package
                yield resolve_name(name, package)


def _imported_by(node: ast.AST) -> list[str]:
    """Return the names, possibly relative, that a statement or a call imports."""
    match node:
        case ast.Import(names=aliases):
            return [alias.name for alias in aliases]
        case ast.ImportFrom(module=module, names=aliases, level=level):
            prefix = "." * level + (f"{module}." if module else "")
            return [prefix + alias.name for alias in aliases]
        case ast.Call(
            func=ast.Name(id=function) | ast.Attribute(attr=function),
            args=[ast.Constant(value=str(name)), *_],
        ) if function in _IMPORT_FUNCTIONS:
            return [name]
    return []
