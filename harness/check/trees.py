"""Runs two trees of one git repository side by side: the working tree, and a revision that is
checked out in a worktree of its own. In each tree, `emucoll run` runs as its user would run it,
with that tree's code.

A module that the working tree imports from the repository is imported from the other tree there,
whether Python finds it by the current folder, by PYTHONPATH or by an editable installation. All
other modules are shared. This module does not depend on what is run or why.
"""

import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO

from emucoll.errors import HarnessError, UsageError
from emucoll.harness.check.cores import partition_cores, rotate_cores
from emucoll.harness.check.forks import ForkedCommand, ForkServer
from emucoll.harness.control.signals import record_signals
from emucoll.harness.exits import HARNESS
from emucoll.harness.history.store import HISTORY_VARIABLE
from emucoll.harness.results.codec import from_json
from emucoll.harness.results.schema import RunResult, failure_result

OWN_MODULES = ("emucoll",)
"""The top-level modules of emucoll itself."""
_PRELOADED = (
    "emucoll.harness.cli.commands",
    "emucoll.harness.cli.run",
    "emucoll.harness.run.loopback",
    "emucoll.harness.run.virtual",
    "numba",
)
"""Modules that nearly every run imports. They are imported once for all runs."""
_PRINT_ORIGINS = """
import importlib.util, json, sys
def origin(name):
    try:
        spec = importlib.util.find_spec(name)
    except (ImportError, ValueError):
        return None
    return spec and (spec.origin or next(iter(spec.submodule_search_locations or ()), None))
print(json.dumps({name: origin(name) for name in sys.argv[1:]}))
"""
"""A Python program that prints where the modules named in its arguments are imported from, as
`python -m` would find them in the current folder.
"""
_OWN_WORKTREE = re.compile(r"worktree (?P<place>.*/emucoll-(?P<pid>\d+)-\w+)/[^/]+")
"""Matches a worktree that this module made, as `git worktree list` prints it, with its path and the
id of the process that made it.
"""


@dataclass(frozen=True)
class Tree:
    """A checkout of the code that runs are made with."""

    name: str
    """The name that messages and reports use."""
    folder: Path
    """The folder in which commands are started."""
    top: Path
    """The top folder of the checkout."""
    revision: str | None
    """The commit that is checked out; None if the repository has no commit, or if there is no
    repository.
    """
    paths: tuple[str, ...] = ()
    """Folders that are added at the front of PYTHONPATH."""

    def origins(self, modules: Sequence[str]) -> dict[str, str | None]:
        """Return the file that each top-level module is imported from, or None if it is not found.
        Raises HarnessError if Python does not start in this tree.
        """
        command = [sys.executable, "-c", _PRINT_ORIGINS, *modules]
        completed = subprocess.run(
            command, cwd=self.folder, env=self.environment(), capture_output=True, check=False
        )
        if completed.returncode:
            raise HarnessError(
                f"{self.name}: python does not start there: {_last_line(completed.stderr)}"
            )
        found: dict[str, str | None] = json.loads(completed.stdout)
        return found

    def environment(self) -> dict[str, str]:
        """Return the environment variables for processes of this tree."""
        paths = [*self.paths, *filter(None, [os.environ.get("PYTHONPATH")])]
        environment = {**os.environ, HISTORY_VARIABLE: "off"}
        return {**environment, "PYTHONPATH": os.pathsep.join(paths)} if paths else environment


@dataclass(frozen=True)
class _PendingRun:
    """A run that was started and whose result has not been read yet."""

    tree: Tree
    process: ForkedCommand
    out: IO[bytes]
    err: IO[bytes]

    def result(self) -> RunResult:
        """Wait until the run has ended, and return its result. If it printed no result, return a
        failure with the last line that it wrote to stderr.
        """
        self.process.wait()
        try:
            return from_json(_read(self.out))
        except UsageError as error:
            evidence = _last_line(_read(self.err)) or str(error)
            return failure_result(
                f"{self.tree.name} does not run emucoll", evidence=evidence, exit_code=HARNESS
            )
        finally:
            self.end()

    def end(self) -> None:
        """Stop the run if it is still going, and close its files. May be called more than once."""
        if self.process.poll() is None:
            self.process.terminate()  # the command ends the processes that it started
            self.process.wait()
        self.out.close()
        self.err.close()


@contextmanager
def _defer_signals() -> Iterator[None]:
    """Delay a Ctrl-C or SIGTERM until the end of this block, so that a process that is being
    started is not lost.
    """
    signals: list[int] = []
    try:
        with record_signals() as signals:
            yield
    finally:
        for number in signals[:1]:
            signal.raise_signal(number)


class SideBySide:
    """Makes runs of several trees at the same time. Each tree's emucoll is imported only once, by a
    server process that forks the runs.
    """

    def __init__(self) -> None:
        """Start no process yet."""
        self._servers: dict[Tree, list[ForkServer]] = {}

    def __enter__(self) -> "SideBySide":
        """Return this object; processes are started when they are needed."""
        return self

    def __exit__(self, *_: object) -> None:
        """End all server processes."""
        for server in itertools.chain(*self._servers.values()):
            server.end()

    def run(self, runs: Sequence[tuple[Tree, Sequence[str]]]) -> list[RunResult]:
        """Make all runs at the same time, and return their results in order. The runs exchange
        their cores, so that the machine's speed and other load affect all of them equally.
        """
        with ExitStack() as stack:
            running = []
            servers = self._idle_servers([tree for tree, _ in runs])
            for server, cores, (tree, words) in zip(
                servers, partition_cores(len(runs)), runs, strict=True
            ):
                with _defer_signals():
                    running.append(_start(server, tree, words, cores))
                    stack.callback(running[-1].end)
            rotate_cores(servers)
            return [each.result() for each in running]

    def _idle_servers(self, trees: Sequence[Tree]) -> list[ForkServer]:
        """Return an idle server process for each of `trees`, starting new ones where needed. New
        ones import their modules at the same time.
        """
        found: list[ForkServer] = []
        for tree in trees:
            of_tree = self._servers.setdefault(tree, [])
            idle = [each for each in of_tree if each not in found]
            if not idle:
                with _defer_signals():
                    idle = [ForkServer(tree.folder, tree.environment(), _PRELOADED)]
                    of_tree += idle
            found.append(idle[0])
        return found


def _start(
    server: ForkServer, tree: Tree, words: Sequence[str], cores: Sequence[int]
) -> _PendingRun:
    """Start `emucoll run` with these words on these cores."""
    out = tempfile.TemporaryFile()  # noqa: SIM115  # closed by _PendingRun.end
    err = tempfile.TemporaryFile()  # noqa: SIM115
    out_path, err_path = (f"/proc/{os.getpid()}/fd/{file.fileno()}" for file in (out, err))
    command = ["run", *words, "--json"]
    process = server.start(command, tree.folder, tree.environment(), out_path, err_path, cores)
    return _PendingRun(tree, process, out, err)


def working_tree() -> Tree:
    """Return the tree that is checked out here, including uncommitted changes. Without a repository
    or a commit, return the current folder.
    """
    folder = Path.cwd()
    try:
        top = Path(_git(folder, "rev-parse", "--show-toplevel"))
        revision = _git(folder, "rev-parse", "--verify", "HEAD^{commit}")
    except UsageError:
        return Tree("this folder", folder, folder, None)
    return Tree(f"the working tree at {revision[:10]}", folder, top, revision)


def is_revision(name: str) -> bool:
    """Return whether git knows this name as a commit of the repository here."""
    try:
        return bool(_git(Path.cwd(), "rev-parse", "--verify", "--quiet", f"{name}^{{commit}}"))
    except UsageError:
        return False


def count_changed_files(tree: Tree) -> int:
    """Return how many files differ from the commit. Of the untracked ones only Python files and
    folders count.
    """
    if tree.revision is None:
        return 0
    lines = _git(tree.folder, "status", "--porcelain").splitlines()
    return sum(not line.startswith("??") or line.endswith((".py", "/")) for line in lines)


@contextmanager
def checked_out(here: Tree, revision: str, modules: Sequence[str]) -> Iterator[Tree]:
    """Check `revision` out in a worktree beside `here`, and remove it at the end of the block.

    `modules` are those that the runs import. Raises UsageError if the revision cannot be checked
    out, or if one of these modules would still be imported from `here`.
    """
    if here.revision is None:
        raise UsageError(
            f"{here.folder} is in no git repository that has a commit: there is no {revision!r} to "
            "compare with\nemucoll check … --update stores a baseline instead"
        )
    try:
        commit = _git(here.folder, "rev-parse", "--verify", f"{revision}^{{commit}}")
    except UsageError as error:
        raise UsageError(
            f"there is no revision {revision!r} here\n{error}; a shallow clone may lack it: git "
            "fetch it first (actions/checkout: fetch-depth: 0)"
        ) from None
    _remove_stale_worktrees(here)
    with tempfile.TemporaryDirectory(prefix=f"emucoll-{os.getpid()}-") as place:
        top = Path(place).resolve() / here.top.name
        _git(here.folder, "worktree", "add", "--detach", "--force", str(top), commit)
        try:
            folder = top / here.folder.relative_to(here.top)
            if not folder.is_dir():
                raise UsageError(
                    f"{revision} has no folder {folder.relative_to(top)}: start the check where "
                    "both have one"
                )
            name = f"{revision} ({commit[:10]})"
            yield _with_worktree_modules(Tree(name, folder, top, commit), here, modules)
        finally:
            _git(here.folder, "worktree", "remove", "--force", str(top))


def _remove_stale_worktrees(here: Tree) -> None:
    """Remove the worktrees that were left by killed processes."""
    for line in _git(here.folder, "worktree", "list", "--porcelain").splitlines():
        found = _OWN_WORKTREE.fullmatch(line)
        if found and Path(found["place"]).is_dir() and not Path("/proc", found["pid"]).exists():
            with suppress(UsageError):  # another check may remove it at the same time
                _git(here.folder, "worktree", "remove", "--force", line.removeprefix("worktree "))
            shutil.rmtree(found["place"], ignore_errors=True)


def with_own_modules(here: Tree, modules: Sequence[str]) -> Tree:
    """Return `here` with the folders of its own modules added to PYTHONPATH. Otherwise only the
    first process of a run would find them, and not those that it starts.
    """
    if here.revision is None:
        return here
    folders = {str(here.top / folder): None for folder in _module_folders(here, modules).values()}
    return replace(here, paths=tuple(folders))


def _module_folders(here: Tree, modules: Sequence[str]) -> dict[str, Path]:
    """Return the folder that Python imports each module from, relative to the top of the
    repository. Modules outside the repository are left out.
    """
    found = {}
    for name, origin in here.origins(modules).items():
        if origin is not None and _is_tracked(here, Path(origin)):
            file = Path(origin).relative_to(here.top)
            found[name] = file.parent if file.stem == name else file.parent.parent
    return found


def _with_worktree_modules(tree: Tree, here: Tree, modules: Sequence[str]) -> Tree:
    """Return `tree` with the folders of its own modules added to PYTHONPATH. Raises UsageError if
    one of them would still be imported from elsewhere.
    """
    folders = _module_folders(here, modules)
    paths = {str(tree.top / folder): None for folder in folders.values()}
    found = replace(tree, paths=tuple(paths))
    for name, origin in found.origins(tuple(folders)).items():
        if origin is not None and not Path(origin).is_relative_to(tree.top):
            raise UsageError(
                f"{name} of {tree.name} would be imported from {origin}, which is not its own\n"
                "what is compared would be the same code twice; remove that installation, or "
                "install it with pip install --editable"
            )
    return found


def _is_tracked(tree: Tree, file: Path) -> bool:
    """Return whether git tracks this file. A file within the checkout may still belong to a virtual
    environment.
    """
    if not file.is_relative_to(tree.top):
        return False
    return bool(_git(tree.top, "ls-files", "--", str(file.relative_to(tree.top))))


def _git(folder: Path, *words: str) -> str:
    """Return the output of a git command. Raises UsageError with git's own error message."""
    try:
        completed = subprocess.run(
            ["git", *words], cwd=folder, capture_output=True, check=False, stdin=subprocess.DEVNULL
        )
    except FileNotFoundError:
        raise UsageError("git is not installed: a check against a base needs it") from None
    if completed.returncode:
        raise UsageError(f"git {words[0]}: {_last_line(completed.stderr)}")
    return completed.stdout.decode(errors="replace").strip()


def _last_line(text: bytes) -> str:
    """Return the last line that is not blank."""
    lines = [line for line in text.decode(errors="replace").splitlines() if line.strip()]
    return lines[-1].strip() if lines else ""


def _read(file: IO[bytes]) -> bytes:
    file.seek(0)
    return file.read()
