"""Keeps the results of a base's slow runs in the user's cache, for later checks.

Only finished runs are kept, and the rules accept one only if the candidate's figures agree with it.
"""

import hashlib
import os
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from importlib import metadata
from pathlib import Path

import msgspec

from emucoll import code_cache
from emucoll.errors import UsageError
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.runtime.library.build import new_file
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.scaling.check.checkouts.git import list_files, nested_checkouts
from emucoll.harness.scaling.check.checkouts.libraries import Libraries
from emucoll.harness.scaling.check.checkouts.temporary_checkout import (
    MAX_HASHED_BYTES,
    fingerprint_checkout,
)
from emucoll.harness.scaling.check.checkouts.worktrees import SideBySide
from emucoll.harness.scaling.check.evidence import CheckEvidence, Command, Observation
from emucoll.harness.scaling.check.spec import Run
from emucoll.harness.scaling.profile.schema import ProfileResult

_KEPT = 64
"""A check keeps up to five results, of about a megabyte at most."""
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


class _Entry(msgspec.Struct, frozen=True):
    """The content of one file in the cache."""

    observation: Observation
    loaded: set[str]
    """The repository's files that the base had imported."""
    inputs: set[str]
    """The paths outside the repository that it had imported or read, or that its code names."""
    fingerprints: list[str]
    """Those of `inputs`."""


class KeptResults:
    """The results in the cache that belong to the base of one check."""

    def __init__(self, evidence: CheckEvidence, trees: SideBySide, libraries: Libraries) -> None:
        self._evidence, self._trees, self._libraries = evidence, trees, libraries
        self._paths: list[tuple[Command, Path]] = []
        self.warnings: list[RunWarning] = []

    def describe_use(self) -> Iterator[str]:
        """Say so if the verdict rests on a kept result."""
        for command, path in self._paths:
            if any(base.is_kept for base in self._evidence.observed("base", command)):
                yield (
                    "Some of the base's figures come from an earlier check. If an input outside "
                    f"the repository has changed since, remove {path.parent}."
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
            entry = msgspec.msgpack.decode(content, type=_Entry)
            if entry.fingerprints != _fingerprint_inputs(entry.inputs):
                return None
            os.utime(path)  # marks it as used
        except FileNotFoundError:  # another check may just have removed it
            return None
        except (OSError, ValueError, msgspec.DecodeError) as error:
            text = f"The base ran again, because the cache cannot be used: {error}."
            self.warnings = [RunWarning(code="unusable-cache", text=text)]
            return None
        imports = self._trees.imports[self._trees.trees[0]]
        imports.files |= entry.loaded
        imports.outside_inputs |= entry.inputs
        return msgspec.structs.replace(entry.observation, command=command, is_kept=True)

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
        with suppress(OSError, UsageError, ValueError):
            if not has_finished:
                path.unlink()  # the base no longer does what was kept
                return
            content = msgspec.msgpack.encode(self._entry_for(observation))
            with new_file(path) as new:  # other checks see the whole file or none
                new.write_bytes(_checksum(path, content) + b"\n" + content)
            for old in sorted(path.parent.glob("*.result"), key=os.path.getmtime)[:-_KEPT]:
                old.unlink()

    def _entry_for(self, observation: Observation) -> _Entry:
        base = self._trees.trees[0]
        imports = self._trees.imports[base]
        inputs = set(imports.outside_inputs)
        for name in imports.files:
            source = (base.top / name).read_text(errors="replace")
            inputs |= _existing_files(_ABSOLUTE_PATH.findall(source))
        return _Entry(observation, imports.files, inputs, _fingerprint_inputs(inputs))

    @cached_property
    def _surroundings(self) -> list[object]:
        """Whatever could change a result and is known before its run, apart from its command.
        Raises ValueError if that cannot be listed.
        """
        base, spec, machine = self._trees.trees[0], self._evidence.spec, read_environment(LOOP)
        arguments = [word.rpartition("=")[2] for run in spec.runs for word in run.words]
        files = _existing_files([*arguments, *job_variables().values()])
        for package in ("", "harness", "profiles"):  # in a checkout, the latter two are links
            files.add(os.path.realpath(Path(code_cache.__file__).parent / package))
        # The other products of a library's build are absent if its archive was kept.
        if not self._libraries.digests[base]:
            for checkout in nested_checkouts(base.top):
                files.update(str(checkout / name) for name in list_files(checkout, "--others"))
        return [
            (base.revision, base.folder.relative_to(base.top), self._libraries.digests[base]),
            fingerprint_checkout(base.top),
            (sys.version, machine.cpu_model, machine.cores, machine.kernel),
            sorted({f"{package.name} {package.version}" for package in metadata.distributions()}),
            sorted(job_variables().items()),
            _fingerprints(base.top / name for name in files),
        ]


def _existing_files(words: Iterable[str]) -> set[str]:
    """Return those words that name a file by its absolute path."""
    paths = map(os.path.expanduser, words)
    return {path for path in paths if os.path.isabs(path) and os.path.isfile(path)}


def _fingerprint_inputs(paths: Iterable[str]) -> list[str]:
    """Return what identifies the content of each file, and the names in each folder."""
    fingerprints = []
    for path in map(Path, sorted(paths)):
        names = sorted(os.listdir(path)) if path.is_dir() else _fingerprints([path])
        fingerprints.append(hashlib.sha256(repr(names).encode()).hexdigest())
    return fingerprints


def _fingerprints(paths: Iterable[Path]) -> list[str]:
    """Return the name and what identifies the content of each file in or below these paths. Raises
    ValueError if there are too many.
    """
    fingerprints = []
    for path in paths:
        is_job_data = path.is_symlink()  # the base has links to the checkpoints and the data sets
        for file in path.rglob("*") if path.is_dir() else [path]:
            with suppress(OSError):
                if file.is_file() and "__pycache__" not in file.parts:
                    status = file.stat()
                    if is_job_data or status.st_size > MAX_HASHED_BYTES:
                        content = f"{status.st_size} {status.st_mtime_ns}"
                    else:
                        content = hashlib.sha256(file.read_bytes()).hexdigest()
                    fingerprints.append(f"{file.name} {content}")
            if len(fingerprints) == _MAX_FILES:
                raise ValueError(f"the base depends on {_MAX_FILES:,} or more files outside of git")
    return sorted(fingerprints)


def _checksum(path: Path, content: bytes) -> bytes:
    return hashlib.sha256(path.name.encode() + content).hexdigest().encode()
