"""Names an object that was passed from Python as `module:name`, by which workers import it.

Only the name reaches other processes. An object is therefore refused unless importing that name
gives the same thing.
"""

import inspect
import io
import os
import pickle
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, redirect_stdout, suppress
from functools import partial
from pathlib import Path
from pkgutil import resolve_name
from types import ModuleType

from emucoll.collectives import ALL_ALLGATHERS
from emucoll.errors import UsageError
from emucoll.formation import FORMATIONS
from emucoll.harness.runtime.processes.file_protection import protect_files
from emucoll.loading import forget_loaded, look_in, own_search_path
from emucoll.private_files import importing_users_code

_OPTIONS = ("program", "invariant", "allgather", "formation")
"""The options that accept objects."""
_BUILT_IN: dict[str, Mapping[str, object]] = {"allgather": ALL_ALLGATHERS, "formation": FORMATIONS}
"""The options that also accept instances, each with its registered ones."""
_IMPORT_TIMEOUT_S = 300.0
"""Long enough for a module that imports PyTorch on a busy machine."""
_REPORTING_STATE = "_EMUCOLL_REPORTING_STATE"
"""Set for the process of `_state_after_import`, or a module that makes its specs at import would
start such processes without end.
"""


def name_objects(options: Mapping[str, object]) -> dict[str, object]:
    """Return the options with each function, class and instance replaced by its name. Raises
    UsageError for one that other processes cannot import.
    """
    return {key: _name(key, value) if key in _OPTIONS else value for key, value in options.items()}


@contextmanager
def search_path_inherited() -> Iterator[None]:
    """Let the Python processes that start within the block import what this one can, such as the
    modules in the folders that pytest has added to `sys.path`.
    """
    before = os.environ.get("PYTHONPATH")
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [*own_search_path(), before]))
    try:
        yield
    finally:
        if before is None:
            del os.environ["PYTHONPATH"]
        else:
            os.environ["PYTHONPATH"] = before


def _name(option: str, given: object) -> object:
    # Python 3.14 takes a partial for a routine, but it has state and no name, like an instance.
    if (inspect.isroutine(given) and not isinstance(given, partial)) or inspect.isclass(given):
        return _name_definition(option, given)
    is_algorithm = hasattr(given, "form") or hasattr(given, "rounds")
    if callable(given) or is_algorithm:
        if option in _BUILT_IN:
            return _name_instance(option, given)
        return _name_definition(option, given)
    if isinstance(given, list | tuple):
        return [_name(option, item) for item in given]
    return given


def _name_definition(option: str, definition: object) -> str:
    """Return the name of a function or a class."""
    name = getattr(definition, "__qualname__", type(definition).__name__)
    module = sys.modules.get(getattr(definition, "__module__", ""))
    if module is None or vars(module).get(name) is not definition:
        expected = "class" if inspect.isclass(definition) else "function"
        raise UsageError(
            f"{option} {name}: {_describe(definition, name)}, so workers cannot import it. Use a "
            f"{expected} at the top level of a module."
        )
    return _importable_name(option, module, name)


def _name_instance(option: str, instance: object) -> str:
    """Return the name of a built-in algorithm, of a class whose new instances are like this one, or
    of a module's variable that holds this one.
    """
    for name, built_in in _BUILT_IN[option].items():
        if instance is built_in:
            return name
    instance_type, state = type(instance), _state(instance)
    new_state = None
    with suppress(Exception):  # the class may need arguments
        new_state = _state(instance_type())
    if state is not None and state == new_state:
        return _name_definition(option, instance_type)

    advice = "Assign it to a variable at the top level of a module, and do not change it later."
    variable = _find_variable(instance)
    if variable is None:
        raise UsageError(
            f"{option} {instance_type.__name__}: this instance has state of its own, and no module "
            f"holds it, so workers cannot import it. {advice}"
        )
    name = _importable_name(option, *variable)
    if _REPORTING_STATE in os.environ:
        return name
    if state is None or state != _state_after_import(name):
        raise UsageError(
            f"{option} {name}: workers import this object anew, and emucoll cannot confirm that "
            f"they get it in its present state. {advice} To run whatever the import gives, pass "
            f"the name {name!r}."
        )
    return name


def _find_variable(instance: object) -> tuple[ModuleType, str] | None:
    """Return the module that has made the instance, and the name of its variable."""
    # A module moves to the end of `sys.modules` once it is imported, so it precedes those that
    # import from it. Only the main script is there from the start.
    modules = [module for module in list(sys.modules.values()) if isinstance(module, ModuleType)]
    modules.sort(key=lambda module: module is sys.modules["__main__"])
    for module in modules:
        for name, value in list(vars(module).items()):
            if value is instance:
                return module, name
    return None


class _StatePickler(pickle.Pickler):
    """Writes the same bytes for the same state, in every process."""

    def persistent_id(self, value: object) -> object:
        # Modules are left out, because the main script has another name when it is imported.
        if inspect.isclass(value):
            return value.__qualname__
        if inspect.isfunction(value):
            cells = [cell.cell_contents for cell in value.__closure__ or ()]
            return value.__qualname__, value.__code__.co_firstlineno, value.__defaults__, cells
        if isinstance(value, set | frozenset):
            return sorted(value, key=repr)
        return None


def _state(instance: object) -> bytes | None:
    """Return all that an instance holds, for a comparison; None if it cannot be pickled."""
    pickler = _StatePickler(output := io.BytesIO())
    pickler.fast = True  # or the bytes would depend on which equal values are the same object
    try:
        pickler.dump(instance)
    except Exception:  # the user's own `__reduce__` may raise anything
        return None
    return output.getvalue()


def _state_after_import(name: str) -> bytes | None:
    """Return the state of the object that a new process imports; None if that fails."""
    command = [sys.executable, "-P", "-m", __name__, name, os.getcwd(), *own_search_path()]
    environment = {**os.environ, _REPORTING_STATE: "1"}
    try:
        return subprocess.check_output(command, env=environment, timeout=_IMPORT_TIMEOUT_S)
    except subprocess.SubprocessError:
        return None


def _report_state(name: str, *folders: str) -> None:
    look_in(*folders)
    protect_files()
    with importing_users_code(), redirect_stdout(sys.stderr):
        instance = resolve_name(name)
    sys.stdout.buffer.write(_state(instance) or b"")


def _importable_name(option: str, module: ModuleType, name: str) -> str:
    """Return `module:name`. Raises UsageError if workers cannot import the module."""
    file = getattr(module, "__file__", None)
    if file is None or not Path(file).is_file():
        raise UsageError(
            f"{option} {name}: it is defined in a notebook or at a prompt, so workers cannot "
            "import it. Put it into a file, and import it from there."
        )
    module_name, script = module.__name__, sys.modules["__main__"]
    if module is script:  # as multiprocessing does, import the script once more under its own name
        module_name = Path(file).stem if module.__spec__ is None else module.__spec__.name
    elif file == getattr(script, "__file__", None):
        raise UsageError(
            f"workers import {file} to get its {option}, and would then start its runs again. Put "
            'the runs under `if __name__ == "__main__":`'
        )
    forget_loaded()  # the module may have been reloaded since this name was last used
    return f"{module_name}:{name}"


def _describe(definition: object, name: str) -> str:
    """Return why a callable is not found in its module by its name."""
    if name.endswith("<lambda>"):
        return "it is a lambda"
    if "<locals>" in name:
        return "it is defined inside a function"
    if inspect.isclass(definition) and "." in name:
        return "it is defined inside a class"
    if inspect.ismethod(definition) or "." in name:
        return "it is a method"
    if inspect.isfunction(definition) or inspect.isclass(definition):
        return "its module has something else under that name"
    return "it is an object without a name of its own"


if __name__ == "__main__":
    _report_state(*sys.argv[1:])
