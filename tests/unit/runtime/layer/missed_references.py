"""Prints the places where the standard library keeps a function for files that the layer has not
replaced. The garbage collector finds them, so this does not depend on where the layer searches.

Usage: script|program LAYER
"""

import gc
import importlib
import io
import pkgutil
import posix
import sys
import warnings
from contextlib import suppress
from types import ModuleType

from emucoll.harness.runtime.layer import interception
from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.workspace import Workspace
from emucoll.harness.runtime.private_files.calls import patch_files
from emucoll.harness.runtime.private_files.process import ProcessFiles

NOT_IMPORTED = {"__main__", "antigravity", "idlelib", "test", "tests", "this", "turtledemo"}
"""Importing these would start a program, or print something."""


def import_with_submodules(name: str) -> None:
    if name.rpartition(".")[2] in NOT_IMPORTED:
        return
    with suppress(Exception):  # it is for another system, or needs a library that is missing
        module = importlib.import_module(name)
        for submodule in pkgutil.iter_modules(getattr(module, "__path__", ()), f"{name}."):
            import_with_submodules(submodule.name)


def reachable_from_standard_library() -> list[tuple[str, object]]:
    """Return each object with the way to it. No way leads into another module or a replacement."""
    modules = {name: m for name, m in sys.modules.items() if isinstance(m, ModuleType)}
    seen = {id(module) for module in modules.values()}
    seen |= {id(vars(module)) for module in modules.values()}
    # These sets only say which options the functions have.
    seen |= {id(value) for name, value in vars(modules["os"]).items() if "supports_" in name}
    # An import writes its bytecode to the real files.
    seen.add(id(vars(modules["importlib._bootstrap_external"])["_os"]))
    pending = [
        (f"{name}.{key}", value)
        for name, module in modules.items()
        if name.partition(".")[0] in sys.stdlib_module_names and name != "posix"
        for key, value in vars(module).items()
    ]
    found = []
    while pending:
        way, value = pending.pop()
        found.append((way, value))
        is_ours = str(type(value).__module__).startswith("emucoll.")
        if id(value) not in seen and not is_ours:
            seen.add(id(value))
            pending += [(f"{way} > {type(value).__name__}", v) for v in gc.get_referents(value)]
    return found


if __name__ == "__main__":
    workload, folder = sys.argv[1:]
    warnings.simplefilter("ignore")
    for name in sorted(sys.stdlib_module_names):
        import_with_submodules(name)
    originals = {id(getattr(posix, name)): name for name in interception.NAMES_IN_OS}
    originals[id(io.open)] = "open"
    if workload == "script":
        layer = Layer(folder)
        layer.create()
        interception.install(layer)
    else:
        del originals[id(posix.chdir)]  # the emulation of a process refuses it
        patches = patch_files(ProcessFiles(Workspace()))
    for way, value in reachable_from_standard_library():
        if id(value) in originals:
            print(f"{originals[id(value)]} in {way}")
