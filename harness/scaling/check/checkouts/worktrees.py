"""Runs two trees of one git repository side by side: the working tree, and a revision that is
checked out in a temporary folder. In each tree, `emucoll run` runs as its user would run it,
with that tree's code.

Every process of a run imports the repository's modules from its own tree, however they are
installed (see `import_hook`). All other modules are shared.
"""

import itertools
import os
import sys
import tempfile
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TypeAlias

from emucoll.compiling import ALWAYS_VARIABLE
from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.exit_codes import HARNESS
from emucoll.harness.report.progress import last_step
from emucoll.harness.results.codec import decode
from emucoll.harness.results.failures import failure_result
from emucoll.harness.results.files import REAL_FILES_CHANGED
from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.layer.places import DIRECT_VARIABLE
from emucoll.harness.runtime.layer.workspace import DISCARD_VARIABLE
from emucoll.harness.runtime.processes.compiled_loops import load_engine
from emucoll.harness.runtime.processes.helper import log_tail
from emucoll.harness.runtime.processes.signals import postpone_signals
from emucoll.harness.runtime.script.import_cache import CACHE_VARIABLE
from emucoll.harness.runtime.tcp.driver_choice import runs_engine_here
from emucoll.harness.scaling.check.checkouts.core_swapping import (
    LONG_INTERVAL_S,
    ROTATION_INTERVAL_S,
    partition_cores,
    rotate_cores,
)
from emucoll.harness.scaling.check.checkouts.diff import SOURCE_ENDINGS, list_differing_paths
from emucoll.harness.scaling.check.checkouts.forkserver_client import ForkServer
from emucoll.harness.scaling.check.checkouts.git import git, last_line, raise_if_refused
from emucoll.harness.scaling.check.checkouts.loaded_files import ImportAudit
from emucoll.harness.scaling.check.checkouts.missing_content import MissingContent
from emucoll.harness.scaling.check.checkouts.scratch_folders import scratch_folder
from emucoll.harness.scaling.check.checkouts.script_sources import with_located_script
from emucoll.harness.scaling.check.checkouts.sources import Checkout, Repository
from emucoll.harness.scaling.check.checkouts.temporary_checkout import temporary_checkout
from emucoll.harness.scaling.check.spec import Run
from emucoll.harness.scaling.git_environment import git_environment
from emucoll.harness.scaling.history.store import HISTORY_VARIABLE
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.spec.options.remarks import remark
from emucoll.harness.spec.workloads import workload_of
from emucoll.source_files import IMPORT_HOOK_PREFIX

_PRELOADED = (
    "emucoll.harness.cli.commands",
    "emucoll.harness.cli.run",
    "emucoll.harness.runtime.tcp.loopback",
    "emucoll.harness.runtime.simulation.simulator",
    "emucoll.harness.runtime.simulation.run",
    "emucoll.harness.runtime.repeat",
    "emucoll.harness.runtime.private_files.runs",
    "emucoll.harness.runtime.report.build",
    "emucoll.harness.runtime.report.emulated",
    "emucoll.harness.runtime.tcp.driver_choice",
    "emucoll.harness.scaling.history.recorder",
    "emucoll.harness.cli.main",
    "importlib.resources.readers",
    "tomllib",
)
"""Modules that nearly every run imports. They are imported once for all runs."""
_PRELOADED_WITHOUT_WORKERS = (*_PRELOADED[:2], "emucoll.harness.runtime.library.run")
"""The same if no run has ranks in emucoll's worker processes."""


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

    def missing_content(self) -> MissingContent:
        """Return the tree's pointers of Git LFS and its empty submodules."""
        return MissingContent(self.name, self.top, is_in_git=self.revision is not None)


OnProgress: TypeAlias = Callable[[Tree, str, float], None]
"""Gets the tree whose run is furthest behind, what that is doing, and the share that is done."""


class _PendingRun:
    """A command of emucoll that was started and whose result has not been read yet."""

    def __init__(
        self,
        server: ForkServer,
        tree: Tree,
        environment: dict[str, str],
        arguments: Sequence[str],
        cores: Sequence[int],
    ) -> None:
        """Have the fork `server` start `emucoll` with these arguments in `tree`, on these cores."""
        self._tree = tree
        self._files = [tempfile.TemporaryFile() for _ in ("stdout", "stderr")]  # noqa: SIM115
        # The files have no names, so that none is left behind. The command is no child of this
        # process and cannot inherit them, so it opens them through /proc.
        self._stdout, self._stderr = (
            Path(f"/proc/{os.getpid()}/fd/{file.fileno()}") for file in self._files
        )
        command = [*arguments, "--json"]
        self._process = server.start(
            command, tree.folder, environment, self._stdout, self._stderr, cores
        )

    def result[Result: (RunResult, ProfileResult)](self, kind: type[Result]) -> Result:
        """Wait until the command has ended, and return its result. If it printed no result, return
        a failure with the last line that it wrote to stderr.
        """
        self._process.wait()
        try:
            return decode(self._stdout.read_bytes(), kind)
        except UsageError as error:
            evidence = last_line(self._stderr.read_bytes()) or str(error)
            failure = failure_result(
                f"emucoll printed no result in {self._tree.name}",
                code=ErrorCode.HARNESS_FAILED,
                evidence=evidence,
                exit_code=HARNESS,
            )
            failed = failure if kind is RunResult else ProfileResult(ok=False, error=failure.error)
            assert isinstance(failed, kind)
            return failed

    def progress(self) -> tuple[str, float]:
        """Return what the command has last said that it is doing, and the share that is done."""
        if self._process.poll() is not None:
            return "done", 1.0
        return last_step(log_tail(self._files[1])) or ("starting", 0.0)

    def close(self) -> None:
        """Stop the run if it is still going, and close its files."""
        self._process.terminate()  # the command ends the processes that it started
        self._process.wait()
        for file in self._files:
            file.close()


class SideBySide:
    """Makes runs of several trees at the same time. Each tree's emucoll is imported only once, by a
    server process that forks the runs.
    """

    def __init__(
        self, here: Tree, trees: Sequence[Tree], runs: Sequence[Run] = (), measures: bool = True
    ) -> None:
        """`here` is the working tree, `trees` are those that will run, and `runs` what they will
        make. `measures` says that their times or their memory will be compared, so that all must
        run as machine code. No process is started yet.
        """
        self.trees, self._measures = list(trees), measures
        self._needs_engine = measures and any(runs_engine_here(run.spec) for run in runs)
        self._variables = {HISTORY_VARIABLE: "off", DISCARD_VARIABLE: "1"}
        self._variables |= {ALWAYS_VARIABLE: "1"} if measures else {}
        self._has_only_slow_runs = bool(runs) and all(run.rules.few_sizes for run in runs)
        needs_workers = not runs or any(run.workload.uses_workers for run in runs)
        self._preloaded: tuple[str, ...] = (
            _PRELOADED if needs_workers else _PRELOADED_WITHOUT_WORKERS
        )
        # Reading the runs has imported their programs, so it is known whether these need PyTorch.
        slow_modules = {module for run in runs for module in run.rules.preloaded}
        self._preloaded += tuple(sorted(slow_modules & sys.modules.keys()))
        modules = {module for run in runs for module in run.workload.user_modules}
        # The working tree is examined even if it does not run, since installed copies of the
        # repository come from it.
        checkouts = {tree: tree.checkout() for tree in dict.fromkeys([here, *trees])}
        repository = Repository(checkouts[here], list(checkouts.values()))
        self.imports = {
            tree: ImportAudit(tree.name, repository, checkouts[tree], modules) for tree in trees
        }
        """What each tree has imported so far."""
        self.missing_content = {tree: tree.missing_content() for tree in trees}
        self._hook_folders: dict[Tree, Path] = {}
        self._servers: dict[Tree, list[ForkServer]] = {}
        self._cleanup = ExitStack()

    def __enter__(self) -> SideBySide:
        """Write each tree's import hook, which makes its processes load that tree's modules, into a
        temporary folder. Processes are started later, when they are needed.
        """
        if self._needs_engine:  # otherwise each tree would compile it, without a word
            load_engine("worker")
        with ExitStack() as stack:
            folder = stack.enter_context(scratch_folder(IMPORT_HOOK_PREFIX))
            for number, (tree, audit) in enumerate(self.imports.items()):
                self._hook_folders[tree] = folder / str(number)
                audit.write_hook(self._hook_folders[tree])
            if self._measures:
                self._compile_own_emucoll()
            self._cleanup = stack.pop_all()  # keeps the folder until __exit__
        return self

    def _compile_own_emucoll(self) -> None:
        """Give bytecode to each tree that has an emucoll of its own. A server that had to compile
        it would be larger, and so would its workers, which could hide a leak of the other tree.
        """
        with ExitStack() as stack, postpone_signals():
            for tree, audit in self.imports.items():
                if audit.rules.sources.get("emucoll"):
                    server = ForkServer(tree.folder, self._environment(tree), self._preloaded)
                    stack.callback(server.end)

    def __exit__(self, *_: object) -> None:
        """End all server processes, and remove the hooks."""
        with self._cleanup:
            for server in itertools.chain(*self._servers.values()):
                server.end()

    def hook_folder(self, tree: Tree) -> Path:
        """Return the folder of a tree's import hook."""
        return self._hook_folders[tree]

    def run(
        self, runs: Sequence[tuple[Tree, Sequence[str]]], on_progress: OnProgress | None = None
    ) -> list[RunResult]:
        """Make all runs, each a tree and the arguments of `emucoll run`, at the same time, and
        return their results in order. The runs exchange their cores, so that the machine's speed
        and other load affect all of them equally. Raises UsageError if a tree has not run its own
        code, and Undecided if it has read a pointer of Git LFS.
        """
        commands = [(tree, ("run", *words)) for tree, words in runs]
        results = self._execute(commands, RunResult, on_progress)
        self._audit_imports([tree for tree, _ in runs], results)
        return results

    def profile(
        self, commands: Sequence[tuple[Tree, Sequence[str]]], on_progress: OnProgress
    ) -> list[ProfileResult]:
        """Make profiles, each a tree and a command line."""
        results = self._execute(commands, ProfileResult, on_progress)
        for tree, _ in commands:
            self.imports[tree].read_logs(self._hook_folders[tree])
        return results

    def _execute[Result: (RunResult, ProfileResult)](
        self,
        runs: Sequence[tuple[Tree, Sequence[str]]],
        kind: type[Result],
        on_progress: OnProgress | None = None,
    ) -> list[Result]:
        trees = [tree for tree, _ in runs]
        with ExitStack() as stack:
            for tree in dict.fromkeys(trees):
                stack.enter_context(self.missing_content[tree].refusing_pointers())
            pending = []
            servers, core_sets = self._idle_servers(trees), partition_cores(len(runs))
            for server, cores, (tree, arguments) in zip(servers, core_sets, runs, strict=True):
                words = with_located_script(arguments, self.imports[tree].rules)
                with postpone_signals():
                    run = _PendingRun(server, tree, self._environment(tree), words, cores)
                    pending.append(stack.enter_context(closing(run)))

            def report_slowest_run() -> None:
                steps = [run.progress() for run in pending]
                slowest = min(range(len(steps)), key=lambda index: steps[index][1])
                if on_progress is not None:
                    on_progress(trees[slowest], *steps[slowest])

            # The runs' processes descend from the servers.
            is_long = on_progress is not None or self._has_only_slow_runs
            interval_s = LONG_INTERVAL_S if is_long else ROTATION_INTERVAL_S
            on_tick = report_slowest_run if on_progress else None
            rotate_cores(servers, interval_s, on_tick, core_sets)
            results = [run.result(kind) for run in pending]
            for result in results:
                for warning in result.warnings:
                    if warning.code == REAL_FILES_CHANGED:
                        remark(warning.text, warning.code)  # in case the command ends early
            return results

    def _audit_imports(self, trees: Sequence[Tree], results: Sequence[RunResult]) -> None:
        """Read what the import hooks have logged during the runs that gave `results`, one run for
        each entry of `trees`. Raises UsageError if a tree has loaded another one's code, or if a
        remote host ran without the hook, so that its code is unknown.
        """
        # Every host of a successful run must have logged that it started with the hook. The logs
        # count these starts over all runs so far.
        expected_hosts = {tree: self.imports[tree].hosts_started for tree in trees}
        for tree, result in zip(trees, results, strict=True):
            expected_hosts[tree] += len(result.hosts) if result.ok else 0
            # A script's file is executed, so the hook does not see it.
            source = None if result.spec is None else workload_of(result.spec).source_file
            if source is not None:
                self.imports[tree].record_script(str((tree.folder / source).resolve()))
        for tree, expected in expected_hosts.items():
            audit = self.imports[tree]
            audit.read_logs(self._hook_folders[tree])
            # On older kernels, inotify misses what a script reads through an overlay.
            self.missing_content[tree].refuse_pointers(audit.read_by_script)
            # If the runs load no file of the repository, the hook makes no difference.
            if audit.files and audit.hosts_started < expected:
                raise UsageError(
                    f"emucoll cannot tell which files {tree.name} loaded on the other hosts, "
                    f"because they cannot see {self._hook_folders[tree].parent}\nSet TMPDIR to a "
                    "folder that all hosts share, and put the repository in a shared folder too."
                )

    def run_in_all_trees(
        self, commands: Sequence[Sequence[str]], reverse: bool
    ) -> list[dict[Tree, RunResult]]:
        """Run every command in every tree at the same time, and return each command's results by
        tree. With `reverse`, the last tree starts first.
        """
        trees = self.trees[::-1] if reverse else self.trees
        results = iter(self.run([(tree, command) for command in commands for tree in trees]))
        return [{tree: next(results) for tree in trees} for _ in commands]

    def _environment(self, tree: Tree) -> dict[str, str]:
        """Return the environment of a tree's processes: with its import hook first on PYTHONPATH,
        and with the history of runs turned off.
        """
        paths = filter(None, [str(self._hook_folders[tree]), os.environ.get("PYTHONPATH")])
        # The hook logs the imports of a script's ranks, which must not end up in their layer.
        direct = filter(None, [str(self._hook_folders[tree]), os.environ.get(DIRECT_VARIABLE)])
        own = {"PYTHONPATH": os.pathsep.join(paths), DIRECT_VARIABLE: os.pathsep.join(direct)}
        own[CACHE_VARIABLE] = str(self._hook_folders[tree])
        return {**git_environment(tree.folder), **self._variables, **own}

    def _idle_servers(self, trees: Sequence[Tree]) -> list[ForkServer]:
        """Return a different fork server for each entry of `trees`, since a server runs one command
        at a time and a tree may be listed several times. Missing servers are started; they preload
        their modules in the background.
        """
        chosen = []
        for position, tree in enumerate(trees):
            servers = self._servers.setdefault(tree, [])
            already_chosen = trees[:position].count(tree)
            if already_chosen == len(servers):
                with postpone_signals():
                    servers.append(
                        ForkServer(tree.folder, self._environment(tree), self._preloaded)
                    )
            chosen.append(servers[already_chosen])
        return chosen


def working_tree() -> Tree:
    """Return the tree that is checked out here, including uncommitted changes. Without a repository
    that git accepts, or without a commit, return the current folder.
    """
    folder = Path.cwd()
    try:
        top = Path(git(folder, "rev-parse", "--show-toplevel"))
        revision = git(folder, "rev-parse", "--verify", "HEAD^{commit}")
    except UsageError:
        return Tree("the current folder", folder, top=folder, revision=None)
    return Tree(f"the working tree at {revision[:10]}", folder, top, revision)


@contextmanager
def importing_from_working_tree() -> Iterator[None]:
    """Make this process import the repository's modules from the working tree during the block.
    This is needed while a check file is read, which imports the user's algorithms: an installed
    copy of them may be old or absent.
    """
    here = working_tree()
    checkout = here.checkout()
    repository = Repository(working_tree=checkout, checkouts=[])  # no other revision is involved
    audit = ImportAudit(here.name, repository, checkout)
    with here.missing_content().refusing_pointers(), audit.in_this_process():
        yield


def advise_on_missing_revision(folder: Path, revision: str) -> str:
    """Say what to do about a revision that the repository in `folder` does not know."""
    # A clone has a local branch only for what was checked out, and in CI often none.
    with suppress(UsageError):
        for remote in git(folder, "remote").splitlines():
            with suppress(UsageError):
                name = f"{remote}/{revision}"
                git(folder, "rev-parse", "--verify", f"refs/remotes/{name}^{{commit}}")
                return f"Did you mean {name!r}? This clone has no local branch for it."
        if revision in ("main", "master"):
            other = "master" if revision == "main" else "main"
            git(folder, "rev-parse", "--verify", f"refs/heads/{other}")
            return f"Did you mean {other!r}? If not, fetch {revision!r} first."
    return (
        "Check its spelling. A shallow clone may lack it, so fetch it first. With "
        "actions/checkout, set `fetch-depth: 0`."
    )


def is_revision(name: str) -> bool:
    """Return whether git knows this name as a commit of the repository here."""
    try:
        return bool(git(Path.cwd(), "rev-parse", "--verify", "--quiet", f"{name}^{{commit}}"))
    except UsageError:
        return False


def count_changed_files(tree: Tree, shared: Collection[str] = ()) -> int:
    """Return how many files differ from the commit. Of the untracked ones, only source files count
    that are not `shared` with the base.
    """
    if tree.revision is None:  # there is no commit to compare with
        return 0
    tracked, untracked = list_differing_paths(tree.revision, tree.top)
    return len(tracked) + sum(name.endswith(SOURCE_ENDINGS) for name in {*untracked} - {*shared})


def find_commit(here: Tree, revision: str) -> str:
    """Return the commit that a revision names in this repository. Raises UsageError."""
    if here.revision is None:
        raise_if_refused(here.folder)
        raise UsageError(
            f"cannot compare with {revision!r}, because {here.folder} is not in a git repository "
            "that has a commit\nRun the command in your repository. Without git, write a check "
            "file, and save a baseline with `emucoll check FILE --update`."
        )
    try:
        return git(here.folder, "rev-parse", "--verify", f"{revision}^{{commit}}")
    except UsageError as error:
        advice = advise_on_missing_revision(here.folder, revision)
        raise UsageError(f"there is no revision {revision!r} here\n{error}\n{advice}") from None


@contextmanager
def temporary_worktree(
    here: Tree, revision: str, name: str | None = None, copies_unchanged: bool = True
) -> Iterator[Tree]:
    """Check `revision` out of the repository that holds the working tree `here`, and remove the
    checkout at the end of the block. With `copies_unchanged`, the files that the two have in common
    are those of the working tree. Raises UsageError if the revision cannot be checked out.
    """
    commit = find_commit(here, revision)
    name = name or f"{revision} ({commit[:10]})"
    with temporary_checkout(here.top, commit, copies_unchanged) as top:
        # Commands start in the same subfolder as they do in the working tree.
        folder = top / here.folder.relative_to(here.top)
        if not folder.is_dir():
            raise UsageError(
                f"{name} has no folder {folder.relative_to(top)}. Start the check in a "
                "folder that both sides have."
            )
        yield Tree(name, folder, top, commit)
