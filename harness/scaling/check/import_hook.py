"""An import hook that makes a process load the repository's modules from one checkout, however
they are installed, and that logs every file it loads.

This file is copied to a folder on PYTHONPATH as `sitecustomize.py`, so it runs in every process of
a run, whatever revision of emucoll that process has. It may therefore import only the standard
library. Its rules are in a file beside the copy, and so are the logs.
"""

import json
import os
import sys
from collections.abc import Callable, Iterable, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import module_from_spec, spec_from_file_location
from types import ModuleType
from typing import Literal, NamedTuple

RULES_FILE, LOG_SUFFIX = "rules.json", ".log"
_VERSION_MODULES = ("_version", "__version__", "version")
"""The modules in which build tools write the version number. They are shared between checkouts."""

Event = Literal["loaded", "withheld", "ambiguous", "host"]
"""What a line of the log reports. `withheld`: the checkout lacks a module, and the file that exists
elsewhere, if any, was not loaded in its place. `host`: emucoll's agent has started on a host.
"""


class Rules(NamedTuple):
    """Where the modules of one checkout are. Paths are absolute and have no symbolic links."""

    top: str
    """The checkout whose code is to run."""
    working_tree: str
    """The user's checkout, to which editable installations and PYTHONPATH lead."""
    shared: list[str]
    """Folders that hold third-party code although they are inside the working tree."""
    ignored: list[str]
    """The files and folders of the working tree that git ignores."""
    sources: dict[str, list[str]]
    """The files in `top` that may be each outermost package or module of the repository: none if
    only another revision has it, and several if its name is ambiguous.
    """
    fallbacks: dict[str, list[str]]
    """The same for modules that are the repository's only if Python finds no other of that name."""
    copies: dict[str, str]
    """The files of the repository's installed copies, by module name."""

    def is_own(self, path: str) -> bool:
        """Return whether a path belongs to the code of this checkout."""
        return is_inside(path, [self.top]) and not is_inside(path, self.shared)

    def is_other_checkout(self, path: str) -> bool:
        """Return whether a path belongs to the working tree's code while another checkout runs."""
        return is_inside(path, [self.working_tree]) and not is_inside(
            path, [self.top, *self.shared]
        )


def is_inside(path: str, places: Iterable[str]) -> bool:
    """Return whether a path is one of `places` or lies below one."""
    return any(path == place or path.startswith(place + os.sep) for place in places)


def is_version_module(name: str) -> bool:
    """Return whether build tools use this module name for a package's version number."""
    return "." in name and name.rpartition(".")[2] in _VERSION_MODULES


class CheckoutFinder:
    """A finder for the front of `sys.meta_path`. It asks the other finders, and corrects their
    answer if that is the repository's code from somewhere else than the checkout.
    """

    def __init__(self, rules: Rules, log: Callable[[Event, str, str], None]) -> None:
        """`log` is called with an event, a module's name and a file."""
        self._rules = rules
        self._log = log
        self._namespaces = {
            name.rsplit(".", depth)[0]
            for name, files in rules.sources.items()
            for depth in range(1, name.count(".") + 1)
            if files
        }

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """See importlib.abc.MetaPathFinder.find_spec."""
        others = (finder for finder in sys.meta_path if not isinstance(finder, CheckoutFinder))
        answers = (
            finder.find_spec(name, path, target)
            for finder in others
            if hasattr(finder, "find_spec")
        )
        try:
            found = next(filter(None, answers), None)
        except ImportError:
            # An installed finder may rely on modules that this checkout's revision does not have.
            if not self._rules.sources.get(name):
                raise
            found = None
        spec = self._correct(name, path, found)
        if (file := _file_of(spec)) is not None:
            self._log("loaded", name, file)
        return spec

    def _correct(
        self, name: str, path: Sequence[str] | None, spec: ModuleSpec | None
    ) -> ModuleSpec | None:
        """Return the spec to use in place of `spec`, which the other finders have found."""
        rules, file = self._rules, _file_of(spec)
        sources = rules.sources.get(name) if _is_outermost(name) else None
        if file is not None and rules.is_own(file):
            # An ignored file, such as one in build/lib, may be an old copy of the source.
            is_ignored = rules.top == rules.working_tree and is_inside(file, rules.ignored)
            if not (sources and is_ignored):
                return spec
        elif file is not None and rules.is_other_checkout(file):
            own = rules.top + file.removeprefix(rules.working_tree)
            if os.path.isfile(own):
                return spec_from_file_location(name, own)
            sources = sources or []
        if spec is None and sources is None:
            sources = rules.fallbacks.get(name)
        if sources:
            if len(sources) > 1:
                self._log("ambiguous", name, " and ".join(sources))
                raise ModuleNotFoundError(f"No module named {name!r}", name=name)
            return spec_from_file_location(name, sources[0])
        if spec is None:
            if name in self._namespaces:
                return ModuleSpec(name, None, is_package=True)
            elsewhere = self._in_working_tree(name, path) or rules.copies.get(name)
            if elsewhere is not None or sources is not None:
                return self._withhold(name, elsewhere or "")
        if file is not None and (sources is not None or rules.copies.get(name) == file):
            if (version := self._withhold(name, file)) is not None:
                return version
            # Returning None would let the other finders load that file after all.
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        return spec

    def _in_working_tree(self, name: str, path: Sequence[str] | None) -> str | None:
        """Return the file that the working tree has for a module that this checkout lacks."""
        rules = self._rules
        folders = [
            rules.working_tree + folder.removeprefix(rules.top)
            for folder in map(os.path.realpath, sys.path if path is None else path)
            if rules.is_own(folder)
        ]
        return _file_of(PathFinder.find_spec(name.rpartition(".")[2], folders))

    def _withhold(self, name: str, file: str) -> ModuleSpec | None:
        """Log that the checkout lacks `file`. Return a spec for it only if it can be shared."""
        rules = self._rules
        is_generated = rules.copies.get(name) == file or is_inside(file, rules.ignored)
        if is_generated and is_version_module(name):
            return spec_from_file_location(name, file)
        self._log("withheld", name, file)
        return None


def _file_of(spec: ModuleSpec | None) -> str | None:
    """Return the real path of a module's file; None for built-in and namespace packages."""
    if spec is None or not spec.has_location or spec.origin is None:
        return None
    return os.path.realpath(spec.origin)


def _is_outermost(name: str) -> bool:
    """Return whether a module is at the top level or directly in a namespace package."""
    parent = sys.modules.get(name.rpartition(".")[0])
    return getattr(parent, "__file__", None) is None


def _install(folder: str) -> None:
    """Install the finder in this process, with the rules that are stored in `folder`."""
    with open(os.path.join(folder, RULES_FILE), encoding="utf-8") as stored:
        rules = Rules(*json.load(stored))
    # Each machine has its own log, since appending is not atomic on network file systems.
    log_path = os.path.join(folder, os.uname().nodename + LOG_SUFFIX)

    def log(event: Event, name: str, file: str) -> None:
        # The file is not kept open, because forked processes close what they inherit.
        with open(log_path, "ab", buffering=0) as opened:
            opened.write(json.dumps([event, name, file]).encode() + b"\n")

    # A .pth file may have imported modules already.
    for name, module in list(sys.modules.items()):
        if (file := _file_of(getattr(module, "__spec__", None))) is not None:
            log("loaded", name, file)
    if any(
        word.endswith(("harness.runtime.launch.host", "harness.launch.host"))
        for word in sys.orig_argv
    ):
        log("host", str(os.getpid()), os.uname().nodename)
    for entry in list(sys.path):
        if rules.is_other_checkout(real := os.path.realpath(entry)):
            own = rules.top + real.removeprefix(rules.working_tree)
            sys.path.insert(sys.path.index(entry), own)
    sys.meta_path.insert(0, CheckoutFinder(rules, log))


def _run_hidden_sitecustomize(folder: str) -> None:
    """Run the `sitecustomize` module that this one hides, if there is one."""
    later = sys.path[sys.path.index(folder) + 1 :]
    spec = PathFinder.find_spec("sitecustomize", later)
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(module_from_spec(spec))


if __name__ == "sitecustomize":
    _install(os.path.dirname(__file__))
    _run_hidden_sitecustomize(os.path.dirname(__file__))
