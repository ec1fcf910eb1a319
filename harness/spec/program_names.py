"""Names a function that was passed from Python as `module:function`, by which workers import it."""

import inspect
import sys
from pathlib import Path

from emucoll.errors import UsageError
from emucoll.loading import find_program


def name_programs(given: object) -> object:
    """Return the value of the option `program` with each function replaced by its name. Raises
    UsageError for a function that other processes cannot import.
    """
    if isinstance(given, list | tuple):
        return [name_programs(program) for program in given]
    return _name_function(given) if callable(given) else given


def _name_function(function: object) -> str:
    name = getattr(function, "__qualname__", type(function).__name__)
    module = sys.modules.get(getattr(function, "__module__", ""))
    if module is None or vars(module).get(name) is not function:
        raise UsageError(
            f"program {name}: {_describe(function, name)}, so workers cannot import it. Use a "
            "function at the top level of a module."
        )
    file = getattr(module, "__file__", None)
    if file is None or not Path(file).is_file():
        raise UsageError(
            f"program {name}: it is defined in a notebook or at a prompt, so workers cannot import "
            "it. Put it into a file, and import it from there."
        )
    module_name, script = module.__name__, sys.modules["__main__"]
    if module is script:  # as multiprocessing does, import the script once more under its own name
        module_name = Path(file).stem if module.__spec__ is None else module.__spec__.name
    elif file == getattr(script, "__file__", None):
        raise UsageError(
            f"workers import {file} to get its program, and would then start its runs again. Put "
            'the runs under `if __name__ == "__main__":`'
        )
    find_program.cache_clear()  # the module may have been reloaded since this name was last used
    return f"{module_name}:{name}"


def _describe(function: object, name: str) -> str:
    """Return why a callable is not found in its module by its name."""
    if name.endswith("<lambda>"):
        return "it is a lambda"
    if "<locals>" in name:
        return "it is defined inside a function"
    if inspect.ismethod(function) or "." in name:
        return "it is a method"
    if inspect.isfunction(function):
        return "its module has something else under that name"
    return "it is an object without a name of its own"
