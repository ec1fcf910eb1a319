"""`harness`, the name that `emucoll.harness` had in version 0.1.0, and that programs still import.

The wheel installs this file as the module `harness`. If the user has a package of that name
anywhere else, that package replaces this module. Otherwise `harness.X` is `emucoll.harness.X`.

It is a module and not a portion of a namespace package. A portion would hide a package that an
editable installation's import hook provides, and could overwrite an installed `harness/api.py`.
"""

import importlib
import os
import runpy
import sys
from importlib.abc import Loader
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import module_from_spec
from types import ModuleType

_FORMER_NAME = "harness"


def _is_ours(file: str) -> bool:
    """Return whether a file is this module. A virtual environment may see a second installation."""
    try:
        with open(file, "rb") as source:
            return b"`emucoll.harness`" in source.readline()
    except OSError:
        return False


def _find_users_own() -> ModuleSpec | None:
    """Return what Python would have imported if this module were not there."""
    elsewhere = [entry for entry in sys.path if not _is_ours(os.path.join(entry, "harness.py"))]
    for finder in sys.meta_path:
        if hasattr(finder, "find_spec"):
            spec = finder.find_spec(_FORMER_NAME, elsewhere if finder is PathFinder else None)
            if spec is not None and not _is_ours(spec.origin or ""):
                return spec
    return None


class _Aliases(Loader):
    """Finds and loads the modules of `emucoll.harness` under their former names."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Return a spec for a former name, or None if emucoll has no such module."""
        if not name.startswith(f"{_FORMER_NAME}."):
            return None
        present_name = f"emucoll.{name}"
        try:
            importlib.import_module(present_name)
        except ModuleNotFoundError as error:
            if error.name == present_name:
                return None
            raise
        return ModuleSpec(name, self)

    def exec_module(self, module: ModuleType) -> None:
        """Replace the new, empty module, so that both names lead to the same one."""
        sys.modules[module.__name__] = sys.modules[f"emucoll.{module.__name__}"]


if __name__ == "__main__":  # `python -m harness` can only mean the user's own package
    importlib.import_module(_FORMER_NAME)
    runpy.run_module(_FORMER_NAME, run_name="__main__", alter_sys=True)
elif __name__ == _FORMER_NAME and (_spec := _find_users_own()) is not None:
    _module = sys.modules[_FORMER_NAME] = module_from_spec(_spec)
    if _spec.loader is not None:
        _spec.loader.exec_module(_module)
elif __name__ == _FORMER_NAME:
    # This makes it a package. Another distribution may have installed modules in that directory.
    __path__ = [os.path.join(os.path.dirname(__file__), _FORMER_NAME)]
    __spec__.submodule_search_locations = __path__
    sys.meta_path.append(_Aliases())
