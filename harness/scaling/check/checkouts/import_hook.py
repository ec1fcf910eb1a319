"""An import hook that makes a process load the repository's modules from one checkout, however
they are installed, and that logs every file it loads.

This file is copied to a folder on PYTHONPATH as `sitecustomize.py`, so it runs in every process of
a run, whatever revision of emucoll that process has. It may therefore import only the standard
library. Its rules are in a file beside the copy, and so are the logs.
"""

import json
import os
import posix
import sys
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import module_from_spec, spec_from_file_location
from types import ModuleType
from typing import Any, Literal, NamedTuple

RULES_FILE, LOG_SUFFIX = "rules.json", ".log"
MARKS_MODULE = "emucoll_line_marks"
"""The name of the copy of `line_marks` beside the hook. There is none if no line is followed."""
_HOST_MODULE = "emucoll.harness.runtime.launch.host"
"""The module that a launcher runs on each host."""
VERSION_MODULES = ("_version", "__version__", "version")
"""The names of the modules into which build tools write a package's version number. Such a file is
generated and not in git, so a checkout that lacks it may load the working tree's or the installed
one.
"""

Event = Literal["loaded", "withheld", "ambiguous", "host"]
"""The kinds of lines in the log, each of which is `[event, module, file]`.

loaded: the module was imported from the file.

withheld: the checkout lacks the module, so its import fails. The file, if there is one, is a
version from outside the checkout that must not be loaded in its place.

ambiguous: several files of the checkout could be the module, so its import fails.

host: a launcher has started emucoll on a host. This line has the process id and the host's name.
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
    """For each outermost package or module of the repository, its file in `top`. The list is empty
    if only another revision has the module, and has several files if the name is ambiguous.
    """
    fallbacks: dict[str, list[str]]
    """The same for modules that are the repository's only if Python finds no other of that name."""
    copies: dict[str, str]
    """The files of the repository's installed copies, by module name."""

    def is_in_checkout(self, path: str) -> bool:
        """Return whether a path is this checkout's own code: below its top folder, and not in a
        folder that all checkouts share, such as a virtual environment.
        """
        return is_inside(path, [self.top]) and not is_inside(path, self.shared)

    def is_in_other_checkout(self, path: str) -> bool:
        """Return whether a path is the working tree's own code although another checkout (`top`) is
        to run. Shared folders, such as a virtual environment, do not count.
        """
        return is_inside(path, [self.working_tree]) and not is_inside(
            path, [self.top, *self.shared]
        )


def is_inside(path: str, places: Iterable[str]) -> bool:
    """Return whether a path is one of `places` or lies below one."""
    return any(path == place or path.startswith(place + os.sep) for place in places)


def is_version_module(name: str) -> bool:
    """Return whether build tools use this module name for a package's version number."""
    return "." in name and name.rpartition(".")[2] in VERSION_MODULES


class CheckoutFinder:
    """The first finder of `sys.meta_path`. It asks the other finders, and corrects their answer if
    that is the repository's code from outside the checkout.
    """

    def __init__(
        self, rules: Rules, log: Callable[[Event, str, str], None], folder: str | None = None
    ) -> None:
        """`log` is called with an event, a module's name and a file. `folder` gets new bytecode."""
        self._rules, self._log, self._folder = rules, log, folder
        # The parents of dotted names, such as `a` and `a.b` for `a.b.c`, are namespace packages.
        self._namespaces = {
            name.rsplit(".", depth)[0]
            for name, files in rules.sources.items()
            for depth in range(1, name.count(".") + 1)
            if files  # empty for a module that only another revision has
        }

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Ask the other finders for a module, redirect their answer into the checkout if necessary,
        and log the file. See importlib.abc.MetaPathFinder.find_spec.
        """
        finders = (finder for finder in sys.meta_path if not isinstance(finder, CheckoutFinder))
        answers = (
            finder.find_spec(name, path, target)
            for finder in finders
            if hasattr(finder, "find_spec")
        )
        try:
            default_spec = next(filter(None, answers), None)
        except ImportError:
            # An installed finder may rely on modules that this checkout's revision does not have.
            if not self._rules.sources.get(name):
                raise
            default_spec = None
        file = _module_file(default_spec)
        spec = self._redirect(name, path, default_spec, file)
        if spec is not default_spec:
            file = _module_file(spec)
        if spec is not None and file is not None:
            self._log("loaded", name, file)
            # Unchanged submodules are shared, so the base imports from the working tree, too.
            is_users = is_inside(file, [self._rules.working_tree]) and "/site-packages/" not in file
            is_source = type(spec.loader) is SourceFileLoader
            if is_source and (is_users or self._rules.is_in_checkout(file)):
                spec.loader = _PrivateCacheLoader(name, str(spec.origin), self._folder)
        return spec

    def _redirect(
        self, name: str, path: Sequence[str] | None, spec: ModuleSpec | None, file: str | None
    ) -> ModuleSpec | None:
        """Return the spec to use in place of `spec`, which Python's other finders have found in
        `file`, so that the repository's modules come from the checkout alone. Raises
        ModuleNotFoundError if the checkout lacks such a module, or has several of its name.
        """
        rules = self._rules
        # `sources` are the checkout's files for this module. None: it is not known as the
        # repository's. Empty: it is the repository's, but this checkout lacks it. Only outermost
        # modules are listed, since submodules are found through their package.
        sources = rules.sources.get(name) if _is_outermost(name) else None
        if file is not None and rules.is_in_checkout(file):
            # An ignored file, such as one in build/lib, may be an old copy of the source.
            is_ignored = rules.top == rules.working_tree and is_inside(file, rules.ignored)
            if not (sources and is_ignored):
                return spec
        elif file is not None and rules.is_in_other_checkout(file):
            # Python found the working tree's file: use the one at the same place in the checkout.
            counterpart = rules.top + file.removeprefix(rules.working_tree)
            if os.path.isfile(counterpart):
                return spec_from_file_location(name, counterpart)
            sources = sources or []  # it is the repository's in any case
        if spec is None and sources is None:
            # Python found nothing, so a file that only may be the module is worth a try.
            sources = rules.fallbacks.get(name)
        if not sources:
            return self._spec_without_source(name, path, spec, is_in_repository=sources is not None)
        if len(sources) > 1:
            self._log("ambiguous", name, " and ".join(sources))
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        return spec_from_file_location(name, sources[0])

    def _spec_without_source(
        self, name: str, path: Sequence[str] | None, spec: ModuleSpec | None, is_in_repository: bool
    ) -> ModuleSpec | None:
        """Return the spec for a module that the checkout has no file for. `spec` is the other
        finders' answer, and is kept if it is third-party code. The repository's code from outside
        the checkout is withheld: this is logged, and the import fails.

        `is_in_repository` is true if the module is known to be the repository's own.
        """
        file, installed_copy = _module_file(spec), self._rules.copies.get(name)
        if spec is None:
            if name in self._namespaces:
                # A namespace package has no file, but must exist for the modules in it.
                return ModuleSpec(name, loader=None, is_package=True)
            # The import fails anyway. Log where else the module is, for the error message.
            elsewhere = self._find_in_working_tree(name, path) or installed_copy
            if elsewhere is not None or is_in_repository:
                return self._withhold(name, elsewhere or "")
        if file is not None and (is_in_repository or file == installed_copy):
            # Only a generated version module, such as _version.py, is let through.
            if (version_module := self._withhold(name, file)) is not None:
                return version_module
            # Returning None would let the other finders load that file after all.
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        return spec

    def _find_in_working_tree(self, name: str, path: Sequence[str] | None) -> str | None:
        """Return the file that the working tree has for a module that this checkout lacks, by
        searching the working tree's counterparts of the checkout's folders on `path`.
        """
        rules = self._rules
        folders = [
            rules.working_tree + folder.removeprefix(rules.top)
            for folder in map(_real_path, sys.path if path is None else path)
            if rules.is_in_checkout(folder)
        ]
        # The folders are already those of the parent package, so only the last name is looked up.
        return _module_file(PathFinder.find_spec(name.rpartition(".")[2], folders))

    def _withhold(self, name: str, file: str) -> ModuleSpec | None:
        """Log that the checkout lacks a module whose `file` is outside it, and return None. The
        exception is a version module that a build has generated, such as `_version.py`: all
        checkouts share it, so its spec is returned.
        """
        rules = self._rules
        # Build output is in an installed copy of the repository, or is ignored by git.
        is_generated = rules.copies.get(name) == file or is_inside(file, rules.ignored)
        if is_generated and is_version_module(name):
            return spec_from_file_location(name, file)
        self._log("withheld", name, file)
        return None


class _PrivateCacheLoader(SourceFileLoader):
    """Writes bytecode below `folder`, if there is one, since a `__pycache__` would make git call
    the user's repository or submodule modified. The user's own bytecode is still read.
    """

    def __init__(self, name: str, path: str, folder: str | None) -> None:
        super().__init__(name, path)
        self._folder = folder

    def get_data(self, path: str) -> bytes:
        if str(path).endswith(".pyc"):
            if self._folder is not None and os.path.exists(f"{self._folder}/bytecode/{path}"):
                return super().get_data(f"{self._folder}/bytecode/{path}")
            # Python takes bytecode as current if the source has kept its size, and its time in
            # whole seconds. After a quick edit, a check would run the earlier code and pass it.
            edited_s, compiled_s = posix.stat(self.path).st_mtime, posix.stat(path).st_mtime
            if int(edited_s) <= compiled_s <= edited_s:
                raise OSError(f"{path} may be stale")
        return super().get_data(path)

    def set_data(self, path: str, data: Any, **options: Any) -> None:
        if self._folder is not None:
            super().set_data(f"{self._folder}/bytecode/{path}", data, **options)


def _module_file(spec: ModuleSpec | None) -> str | None:
    """Return the real path of a module's file; None for built-in and namespace packages."""
    if spec is None or not spec.has_location or spec.origin is None:
        return None
    return _real_path(spec.origin)


_real_folder = cache(os.path.realpath)


def _real_path(path: str) -> str:
    """Return what `os.path.realpath` would. In a script's rank, each call of `os` goes through the
    layer, and resolving the folders of every module anew took a fifth of a small run.
    """
    folder, name = os.path.split(path)
    if os.path.isabs(folder) and name not in ("", os.curdir, os.pardir):
        try:
            posix.readlink(path)
        except OSError:  # it is no link
            return os.path.join(_real_folder(folder), name)
    return os.path.realpath(path)


def _is_outermost(name: str) -> bool:
    """Return whether a module is at the top level or directly in a namespace package."""
    parent = sys.modules.get(name.rpartition(".")[0])
    # A namespace package has no file, and a top-level module has no parent.
    return getattr(parent, "__file__", None) is None


def _install(folder: str) -> None:
    """Install the finder in this process, with the rules that are stored in `folder`."""
    with open(os.path.join(folder, RULES_FILE), encoding="utf-8") as stored:
        rules = Rules(*json.load(stored))
    # Each machine has its own log, since appending is not atomic on network file systems.
    log_path = os.path.join(folder, os.uname().nodename + LOG_SUFFIX)

    def log(event: Event, name: str, file: str) -> None:
        # The file is not kept open, because forked processes close what they inherit.
        descriptor = posix.open(log_path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)
        try:
            posix.write(descriptor, json.dumps([event, name, file]).encode() + b"\n")
        finally:
            posix.close(descriptor)

    # Log the modules that were imported before this hook, for example by a .pth file.
    for name, module in list(sys.modules.items()):
        file = _module_file(getattr(module, "__spec__", None))
        if file is not None and name != __name__:  # TMPDIR may put this file into the working tree
            log("loaded", name, file)
    # If a launcher started this process on a host, log that: the check verifies that every host had
    # the hook.
    if _HOST_MODULE in sys.orig_argv:
        log("host", str(os.getpid()), os.uname().nodename)
    # An editable installation or PYTHONPATH may have put folders of the working tree on sys.path.
    # Put the checkout's corresponding folder before each of them.
    for entry in list(sys.path):
        if rules.is_in_other_checkout(real := os.path.realpath(entry)):
            counterpart = rules.top + real.removeprefix(rules.working_tree)
            sys.path.insert(sys.path.index(entry), counterpart)
    if os.path.exists(os.path.join(folder, f"{MARKS_MODULE}.py")):
        import_module(MARKS_MODULE).install(folder)
    sys.meta_path.insert(0, CheckoutFinder(rules, log, folder))


def _run_hidden_sitecustomize(folder: str) -> None:
    """Run the environment's own `sitecustomize` module, if it has one. Python imports only the
    first of that name, which is this file in `folder`.
    """
    later_paths = sys.path[sys.path.index(folder) + 1 :]
    spec = PathFinder.find_spec("sitecustomize", later_paths)
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(module_from_spec(spec))


if __name__ == "sitecustomize":
    _install(os.path.dirname(__file__))
    _run_hidden_sitecustomize(os.path.dirname(__file__))
