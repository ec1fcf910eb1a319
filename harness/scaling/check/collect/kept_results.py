"""Keeps the results of a base's large runs in the user's cache, for later checks.

Only finished runs are kept, and the rules let them confirm only a clear pass.
"""

import hashlib
import os
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from importlib import metadata
from itertools import islice
from pathlib import Path

import msgspec

from emucoll import code_cache
from emucoll.errors import UsageError
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.metrics import extract_metrics, is_count
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.runtime.library.build import new_file
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.scaling.check.checkouts.git import list_files
from emucoll.harness.scaling.check.checkouts.libraries import Libraries
from emucoll.harness.scaling.check.checkouts.worktrees import SideBySide
from emucoll.harness.scaling.check.evidence import CheckEvidence, Command, Observation
from emucoll.harness.scaling.check.spec import Run
from emucoll.harness.scaling.profile.schema import ProfileResult

_KEPT = 64
"""A check keeps up to four results, of about a megabyte at most."""
_MAX_HASHED_BYTES = 1 << 20
"""A larger file is identified by its size and its time."""
_MAX_FILES = 100_000
"""Looking at this many files takes seconds. A data set may have millions."""
_ABSOLUTE_PATH = re.compile(r"""["'](~?/(?!proc/|sys/|dev/)[\w./-]+)["']""")
_VOLATILE_VARIABLE = re.compile(
    r"(GIT|GITHUB|GITLAB|CI|RUNNER|ACTIONS|BUILDKITE|CIRCLE|SSH|SYSTEMD|XDG_SESSION)_.*|(OLD)?PWD|_"
    r"|PYTEST_.*|SHLVL|HOSTNAME|TMPDIR|TMUX.*|INVOCATION_ID|JOURNAL_STREAM|BUILD_(ID|NUMBER|TAG|URL)"
)
"""Matches what shells, pytest and CI servers set anew for each job."""


def job_variables() -> dict[str, str]:
    """Return the variables of the environment that may be settings of the job."""
    return {
        name: value for name, value in os.environ.items() if not _VOLATILE_VARIABLE.fullmatch(name)
    }


class KeptResults:
    """The results in the cache that belong to the base of one check."""

    def __init__(self, evidence: CheckEvidence, trees: SideBySide, libraries: Libraries) -> None:
        self._evidence, self._trees, self._libraries = evidence, trees, libraries
        self._paths: list[tuple[Command, Path]] = []
        self.warnings: list[RunWarning] = []

    def describe_use(self) -> Iterator[str]:
        """Say so if the verdict rests on a kept result."""
        for command, path in self._paths:
            if any(each.is_kept for each in self._evidence.observed("base", command)):
                yield (
                    "The base's figures for large jobs come from an earlier check. If an input "
                    f"outside the repository has changed since, remove {path.parent}."
                )
                return

    def load(self, command: Command) -> Observation | None:
        """Return the base's result from an earlier check, if there is one that can be trusted."""
        words = command.arguments if isinstance(command, Run) else command
        try:
            key = hashlib.sha256(repr((words, self._surroundings)).encode()).hexdigest()
            path = code_cache.trusted_user_folder("bases") / f"{key[:32]}.result"
            self._paths.append((command, path))
            checksum, _, content = path.read_bytes().partition(b"\n")
            if not code_cache.is_trusted(path):
                raise ValueError(f"another user could have written {path}")
            if checksum != _checksum(path, content):
                raise ValueError(f"{path} is damaged, or was made for another run")
            observation = msgspec.msgpack.decode(content, type=Observation)
            os.utime(path)  # marks it as used
        except FileNotFoundError:  # another check may just have removed it
            return None
        except (OSError, ValueError, msgspec.DecodeError) as error:
            text = f"The base ran again, because the cache cannot be used: {error}."
            self.warnings = [RunWarning(code="unusable-cache", text=text)]
            return None
        return msgspec.structs.replace(observation, command=command, is_kept=True)

    def save(self, observation: Observation) -> None:
        """Keep a result that `load` was asked for. If that fails, the base only runs again."""
        result, has_finished = observation.result, observation.result.ok
        if isinstance(result, ProfileResult):
            has_finished &= (
                result.target_run is not None and result.target_run.outcome == "finished"
            )
        path = next((path for command, path in self._paths if command == observation.command), None)
        if path is None:
            return
        with suppress(OSError, UsageError):
            if not has_finished:
                path.unlink()  # the base no longer does what was kept
                return
            content = msgspec.msgpack.encode(observation)
            with new_file(path) as new:  # other checks see the whole file or none
                new.write_bytes(_checksum(path, content) + b"\n" + content)
            for old in sorted(path.parent.glob("*.result"), key=os.path.getmtime)[:-_KEPT]:
                old.unlink()

    @cached_property
    def _surroundings(self) -> list[object]:
        """Whatever could change a result, apart from its command. The small runs must be over.
        Raises ValueError if that cannot be listed.
        """
        base, spec, machine = self._trees.trees[0], self._evidence.spec, read_environment(LOOP)
        files = {*self._trees.imports[base].uninstalled_files}
        named = [word.rpartition("=")[2] for run in spec.runs for word in run.words]
        for loaded in self._trees.imports[base].files:
            named += _ABSOLUTE_PATH.findall((base.top / loaded).read_text(errors="replace"))
        for word in map(os.path.expanduser, (*named, *job_variables().values())):
            if os.path.isabs(word) and os.path.isfile(word):
                files.add(word)
        for package in ("", "harness", "profiles"):  # in a checkout, the latter two are links
            files.add(os.path.realpath(Path(code_cache.__file__).parent / package))
        # The other products of a library's build are absent if its archive was kept.
        untracked = [] if self._libraries.digests[base] else list_files(base.top, "--others")
        paths = (base.top / name for name in (*files, *untracked))
        fingerprints = list(islice(_fingerprints(paths), _MAX_FILES))
        if len(fingerprints) == _MAX_FILES:
            raise ValueError(f"the base depends on {_MAX_FILES:,} or more files outside of git")
        # An input that nobody has named still shows in the counts of a new run.
        small_runs = [self._evidence.results("base", run)[:1] for run in spec.runs]
        metrics = [extract_metrics(run) for runs in small_runs for run in runs if run.ok]
        return [
            (base.revision, base.folder.relative_to(base.top), self._libraries.digests[base]),
            (sys.version, machine.cpu_model, machine.cores, machine.kernel),
            sorted({f"{each.name} {each.version}" for each in metadata.distributions()}),
            sorted(job_variables().items()),
            sorted(fingerprints),
            [sorted(item for item in run.items() if is_count(item[0])) for run in metrics],
        ]


def _fingerprints(paths: Iterable[Path]) -> Iterator[str]:
    """Yield the name and what identifies the content of each file in or below these paths."""
    for path in paths:
        is_job_data = path.is_symlink()  # the base has links to the checkpoints and the data sets
        for file in path.rglob("*") if path.is_dir() else [path]:
            with suppress(OSError):
                if file.is_file() and "__pycache__" not in file.parts:
                    status = file.stat()
                    if is_job_data or status.st_size > _MAX_HASHED_BYTES:
                        yield f"{file.name} {status.st_size} {status.st_mtime_ns}"
                    else:
                        yield f"{file.name} {hashlib.sha256(file.read_bytes()).hexdigest()}"


def _checksum(path: Path, content: bytes) -> bytes:
    return hashlib.sha256(path.name.encode() + content).hexdigest().encode()
