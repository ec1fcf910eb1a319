"""Runs two trees of one git repository side by side: the working tree, and a revision that is
checked out in a worktree of its own. In each tree, `emucoll run` runs as its user would run it,
with that tree's code.

Every process of a run imports the repository's modules from its own tree, however they are
installed (see `imports`). All other modules are shared. This module does not depend on what is run
or why.
"""

import itertools
import os
import re
import shutil
import signal
import tempfile
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from emucoll.errors import UsageError
from emucoll.harness.exit_codes import HARNESS
from emucoll.harness.results.codec import from_json
from emucoll.harness.results.schema import RunResult, failure_result
from emucoll.harness.runtime.processes.signals import record_signals
from emucoll.harness.scaling.check.core_swapping import partition_cores, rotate_cores
from emucoll.harness.scaling.check.forkserver_client import ForkedCommand, ForkServer
from emucoll.harness.scaling.check.git import git, last_line
from emucoll.harness.scaling.check.loaded_files import ImportAudit
from emucoll.harness.scaling.check.sources import Checkout, Repository
from emucoll.harness.scaling.history.store import HISTORY_VARIABLE

_PRELOADED = (
    "emucoll.harness.cli.commands",
    "emucoll.harness.cli.run",
    "emucoll.harness.runtime.tcp.loopback",
    "emucoll.harness.runtime.simulation.simulator",
    # The same two in revisions up to 0.2.0.
    "emucoll.harness.run.loopback",
    "emucoll.harness.run.virtual",
    "numba",
)
"""Modules that nearly every run imports. They are imported once for all runs."""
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

    def checkout(self) -> Checkout:
        """Return the tree's Python files and projects."""
        return Checkout(self.top, self.folder, self.revision)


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
            evidence = last_line(_read(self.err)) or str(error)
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

    def __init__(self, here: Tree, trees: Sequence[Tree], modules: Collection[str] = ()) -> None:
        """`here` is the working tree, and `trees` are those that will run. `modules` are the user's
        modules that the runs name. No process is started yet.
        """
        checkouts = {tree: tree.checkout() for tree in dict.fromkeys([here, *trees])}
        repository = Repository(checkouts[here], list(checkouts.values()))
        self.imports = {
            tree: ImportAudit(tree.name, repository, checkouts[tree], modules) for tree in trees
        }
        """What each tree has imported so far."""
        self._hooks: dict[Tree, Path] = {}
        self._servers: dict[Tree, list[ForkServer]] = {}
        self._cleanup = ExitStack()

    def __enter__(self) -> "SideBySide":
        """Write the import hooks; processes are started when they are needed."""
        with ExitStack() as stack:
            place = stack.enter_context(tempfile.TemporaryDirectory(prefix="emucoll-imports-"))
            for number, (tree, audit) in enumerate(self.imports.items()):
                self._hooks[tree] = Path(place).resolve() / str(number)
                audit.write_hook(self._hooks[tree])
            self._cleanup = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        """End all server processes, and remove the hooks."""
        with self._cleanup:
            for server in itertools.chain(*self._servers.values()):
                server.end()

    def run(self, runs: Sequence[tuple[Tree, Sequence[str]]]) -> list[RunResult]:
        """Make all runs at the same time, and return their results in order. The runs exchange
        their cores, so that the machine's speed and other load affect all of them equally. Raises
        UsageError if a tree has not run its own code.
        """
        hosts_before = {tree: audit.hosts_started for tree, audit in self.imports.items()}
        with ExitStack() as stack:
            running = []
            servers = self._idle_servers([tree for tree, _ in runs])
            for server, cores, (tree, words) in zip(
                servers, partition_cores(len(runs)), runs, strict=True
            ):
                with _defer_signals():
                    running.append(_start(server, tree, self._environment(tree), words, cores))
                    stack.callback(running[-1].end)
            rotate_cores(servers)
            results = [pending.result() for pending in running]
        for tree in dict.fromkeys(tree for tree, _ in runs):
            audit = self.imports[tree]
            audit.read_logs(self._hooks[tree])
            hosts = sum(
                _launched_hosts(result)
                for (its_tree, _), result in zip(runs, results, strict=True)
                if its_tree == tree
            )
            if audit.files and audit.hosts_started - hosts_before[tree] < hosts:
                raise UsageError(
                    f"it is not known which files {tree.name} has loaded on the other hosts: they "
                    f"do not see {self._hooks[tree].parent}\nset TMPDIR to a folder that all hosts "
                    "share, and keep the repository in one"
                )
        return results

    def _environment(self, tree: Tree) -> dict[str, str]:
        """Return the environment variables for the processes of a tree."""
        paths = filter(None, [str(self._hooks[tree]), os.environ.get("PYTHONPATH")])
        return {**os.environ, HISTORY_VARIABLE: "off", "PYTHONPATH": os.pathsep.join(paths)}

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
                    idle = [ForkServer(tree.folder, self._environment(tree), _PRELOADED)]
                    of_tree += idle
            found.append(idle[0])
        return found


def _launched_hosts(result: RunResult) -> int:
    """Return on how many hosts a launcher has started a run that ended well."""
    return len(result.hosts or ()) if result.ok else 0


def _start(
    server: ForkServer,
    tree: Tree,
    environment: dict[str, str],
    words: Sequence[str],
    cores: Sequence[int],
) -> _PendingRun:
    """Start `emucoll run` with these words on these cores."""
    out = tempfile.TemporaryFile()  # noqa: SIM115  # closed by _PendingRun.end
    err = tempfile.TemporaryFile()  # noqa: SIM115
    out_path, err_path = (f"/proc/{os.getpid()}/fd/{file.fileno()}" for file in (out, err))
    command = ["run", *words, "--json"]
    process = server.start(command, tree.folder, environment, out_path, err_path, cores)
    return _PendingRun(tree, process, out, err)


def working_tree() -> Tree:
    """Return the tree that is checked out here, including uncommitted changes. Without a repository
    or a commit, return the current folder.
    """
    folder = Path.cwd()
    try:
        top = Path(git(folder, "rev-parse", "--show-toplevel"))
        revision = git(folder, "rev-parse", "--verify", "HEAD^{commit}")
    except UsageError:
        return Tree("this folder", folder, folder, None)
    return Tree(f"the working tree at {revision[:10]}", folder, top, revision)


@contextmanager
def importing_from_working_tree() -> Iterator[None]:
    """Make this process import the repository's modules from the working tree during the block.
    Reading a file of runs imports them, and an installed copy may be old or absent.
    """
    here = working_tree()
    checkout = here.checkout()
    with ImportAudit(here.name, Repository(checkout, []), checkout).in_this_process():
        yield


def is_revision(name: str) -> bool:
    """Return whether git knows this name as a commit of the repository here."""
    try:
        return bool(git(Path.cwd(), "rev-parse", "--verify", "--quiet", f"{name}^{{commit}}"))
    except UsageError:
        return False


def count_changed_files(tree: Tree) -> int:
    """Return how many files differ from the commit. Of the untracked ones only Python files and
    folders count.
    """
    if tree.revision is None:
        return 0
    lines = git(tree.folder, "status", "--porcelain").splitlines()
    return sum(not line.startswith("??") or line.endswith((".py", "/")) for line in lines)


@contextmanager
def checked_out(here: Tree, revision: str) -> Iterator[Tree]:
    """Check `revision` out in a worktree beside `here`, and remove it at the end of the block.
    Raises UsageError if the revision cannot be checked out.
    """
    if here.revision is None:
        raise UsageError(
            f"{here.folder} is in no git repository that has a commit: there is no {revision!r} to "
            "compare with\nemucoll check … --update stores a baseline instead"
        )
    try:
        commit = git(here.folder, "rev-parse", "--verify", f"{revision}^{{commit}}")
    except UsageError as error:
        raise UsageError(
            f"there is no revision {revision!r} here\n{error}; a shallow clone may lack it: git "
            "fetch it first (actions/checkout: fetch-depth: 0)"
        ) from None
    _remove_stale_worktrees(here)
    with tempfile.TemporaryDirectory(prefix=f"emucoll-{os.getpid()}-") as place:
        top = Path(place).resolve() / here.top.name
        # A clone may be set to check links out as text files, with which the code cannot run.
        with_links = ("-c", "core.symlinks=true")
        git(here.folder, *with_links, "worktree", "add", "--detach", "--force", str(top), commit)
        try:
            folder = top / here.folder.relative_to(here.top)
            if not folder.is_dir():
                raise UsageError(
                    f"{revision} has no folder {folder.relative_to(top)}: start the check where "
                    "both have one"
                )
            name = f"{revision} ({commit[:10]})"
            yield Tree(name, folder, top, commit)
        finally:
            git(here.folder, "worktree", "remove", "--force", str(top))


def _remove_stale_worktrees(here: Tree) -> None:
    """Remove the worktrees that were left by killed processes."""
    for line in git(here.folder, "worktree", "list", "--porcelain").splitlines():
        found = _OWN_WORKTREE.fullmatch(line)
        if found and Path(found["place"]).is_dir() and not Path("/proc", found["pid"]).exists():
            with suppress(UsageError):  # another check may remove it at the same time
                git(here.folder, "worktree", "remove", "--force", line.removeprefix("worktree "))
            shutil.rmtree(found["place"], ignore_errors=True)


def _read(file: IO[bytes]) -> bytes:
    file.seek(0)
    return file.read()
