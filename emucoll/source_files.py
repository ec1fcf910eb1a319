"""Finds the user's files, and tells them from those of emucoll, Python and installed packages.

`is_own_file` decides whose a file is. `own_modules` reads source to find what a run will import,
because an import inside a function happens only in the workers. `loaded_files` returns what a
process has imported, which includes the modules whose names were computed. Nothing here imports a
module or runs any of its code.
"""

import ast
import inspect
import os
import re
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache
from glob import glob
from importlib.machinery import PathFinder
from importlib.util import find_spec, resolve_name
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

_PACKAGE = os.path.dirname(os.path.abspath(__file__))
_OWN_FILES = ("<frozen", _PACKAGE + os.sep)
"""The beginnings of the file names of emucoll's own modules and of Python's built-in ones."""
_STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep
"""The folder of Python's standard library."""
IMPORT_HOOK_PREFIX = "emucoll-imports-"
"""How the name of the temporary folder begins into which a check copies its import hook."""
_IN_PACKAGES = re.compile(r".*/(?:site|dist)-packages/(.+)")
_CONFIGURATIONS = (".toml", ".yaml", ".yml", ".py")
"""An argument with another ending, such as `.json`, may well be a file that the script writes."""
_IMPORT_FUNCTIONS = ("import_module", "__import__")
_CAN_AWAIT = inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR


class _Location(NamedTuple):
    file: str | None
    """None for a namespace package, and for a module that is built in or does not exist."""
    folders: list[str]
    """Where the submodules of a package are."""


def is_users_file(file: str) -> bool:
    """Return whether a file belongs to the user or to an installed package, rather than to emucoll
    or Python. Errors are attributed to such files.
    """
    if file.startswith(_OWN_FILES):
        return False
    return not file.startswith(_STANDARD_LIBRARY) or "site-packages" in file


_is_users_file = cache(is_users_file)


def awaiting_frames(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield the frames of a running coroutine and of those that await it. The frames beyond them
    are the event loop's, or those of another rank that has resumed this one.
    """
    while frame is not None and frame.f_code.co_flags & _CAN_AWAIT:
        yield frame
        frame = frame.f_back


def awaiting_line() -> tuple[str, int] | None:
    """Return the file and the line at which the user's code awaits the calling coroutine."""
    for frame in awaiting_frames(sys._getframe(1)):
        if _is_users_file(frame.f_code.co_filename):
            return frame.f_code.co_filename, frame.f_lineno
    return None


def is_installed(path: str, module_name: str) -> bool:
    """Return whether a module belongs to a library, and not to the user's own source."""
    if "-packages" in path or module_name.partition(".")[0] == "torch":
        return True
    return f"{path}{os.sep}".startswith(_installation_prefixes(tuple(sys.path)))


@cache
def _installation_prefixes(search_path: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(f"{folder}{os.sep}" for folder in _folders_with_packages(search_path))


def installation_folders() -> list[Path]:
    """Return the folders of `sys.path` into which pip has installed packages, also with `--target`.
    The working folder is the user's in any case.
    """
    return _folders_with_packages(tuple(sys.path))


@cache
def _folders_with_packages(search_path: tuple[str, ...]) -> list[Path]:
    folders = (Path(entry).absolute() for entry in search_path)
    # Hooks of imports call this. `Path.glob` imports `glob` lazily, and so would come back here.
    with_records = (path for path in folders if glob("*.dist-info/RECORD", root_dir=path))
    return [path for path in with_records if path != Path.cwd()]


def installed_path(file: str) -> str | None:
    """Return the file of an installed package as it would be imported, and None for other files."""
    if match := _IN_PACKAGES.fullmatch(file):
        return match[1]
    for folder in installation_folders():
        if file.startswith(f"{folder}{os.sep}"):
            return os.path.relpath(file, folder)
    return None


def is_own_file(file: str) -> bool:
    """Return whether a file is the user's own source: not emucoll's, Python's or an installed
    package's, and not a name such as `<string>`.
    """
    return is_users_file(file) and not file.startswith("<") and installed_path(file) is None


def name_line(line: tuple[str, int]) -> str:
    """Return `FILE:LINE`, with the file relative to the working folder if it lies there."""
    return f"{line[0].removeprefix(os.getcwd() + os.sep)}:{line[1]}"


def loaded_files(names: Iterable[str]) -> dict[str, str]:
    """Return the files of those of these modules that this process has imported, by name."""
    files = {name: _loaded_globals(name).get("__file__") for name in names}
    return {name: file for name, file in files.items() if isinstance(file, str)}


def loaded_own_modules(names: Iterable[str]) -> dict[str, str]:
    """Return those of the `loaded_files` that are the user's own."""
    files = loaded_files(names).items()
    return {name: file for name, file in files if is_own_file(file) and os.path.isfile(file)}


def own_modules(
    roots: Iterable[str], is_left_out: Callable[[str, str], bool] = lambda file, name: False
) -> dict[str, str]:
    """Return the file of each module in `roots`, and of each of the user's own modules that these
    import directly or indirectly, by module name. Of the installed packages, only those of `roots`
    count as the user's own.
    """
    pending = list(roots)
    named_packages = {name.partition(".")[0] for name in pending}
    files: dict[str, str] = {}
    seen = {""}
    while pending:
        name = pending.pop()
        if name in seen:
            continue
        seen.add(name)
        parent = name.rpartition(".")[0]
        pending.append(parent)  # importing a module runs the packages above it
        file, folders = _locate(name)
        if file is None or not os.path.isfile(file) or is_left_out(file, name):
            continue
        is_named = name.partition(".")[0] in named_packages
        if is_own_file(file) or (is_named and is_users_file(file)):
            files[name] = file
            pending += _imports_in(file, package=name if folders else parent)
    return files


def script_inputs(script: Path | None, arguments: Iterable[str]) -> list[str]:
    """Return the files of a script that are known before it runs: its own, the configurations
    among its arguments, and the one that has PyTorch's version. `script` is None for a module.
    """
    values = (argument.rpartition("=")[2] for argument in arguments)
    configurations = (value for value in values if value.endswith(_CONFIGURATIONS))
    files = (script, _locate("torch.version").file, *configurations)
    return [str(file) for file in files if file is not None and os.path.isfile(file)]


def _loaded_globals(name: str) -> dict[str, Any]:
    """Return the globals of an imported module, and an empty dictionary for any other name."""
    with suppress(AttributeError):  # not everything in sys.modules is a module
        # An ordinary access to an attribute of a lazy module would import more.
        names: dict[str, Any] = object.__getattribute__(sys.modules.get(name), "__dict__")
        return names
    return {}


def _locate(name: str) -> _Location:
    """Return where Python has found a module, or would find it. Nothing is imported."""
    if loaded := _loaded_globals(name):
        with suppress(TypeError):  # a module may set `__path__` to anything
            return _Location(loaded_files([name]).get(name), list(loaded.get("__path__") or ()))
    parent, _, last = name.rpartition(".")
    with suppress(ImportError, ValueError):
        # `find_spec` would import the parent of a dotted name.
        spec = PathFinder.find_spec(last, _locate(parent).folders) if parent else find_spec(name)
        if spec is not None:
            file = spec.origin if spec.has_location else None
            return _Location(file, list(spec.submodule_search_locations or ()))
    return _Location(None, [])


def parse_source(file: str) -> ast.Module | None:
    """Return the syntax tree of a file; None for an extension module or a broken one."""
    try:
        with warnings.catch_warnings(action="ignore"):  # the import itself shows them
            return ast.parse(Path(file).read_bytes())
    except OSError, SyntaxError, ValueError, RecursionError:
        return None


def _imports_in(file: str, package: str) -> Iterator[str]:
    """Yield the absolute names that a file may import. Some are not modules, such as the `a.b` of
    `from a import b` if `b` is a function.
    """
    tree = parse_source(file)
    for node in () if tree is None else ast.walk(tree):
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
