"""Keeps a sweep from mixing runs that were made before and after an edit of the user's files.

The id of a run has only the names of these files, and must stay so for stored sweeps to resume. So
each run's folder gets a list of the files with the digests of their contents. Plan files and groups
files need none: their content is part of the id, so an edit makes new runs.
"""

import json
import os
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

import msgspec

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.formatting import join_words, pluralize, printable
from emucoll.harness.results.schema import RunResult, RunWarning
from emucoll.harness.results.storage import check_writable, save_file
from emucoll.harness.runtime.library.build import file_digest
from emucoll.harness.scaling.sweep.spec import Point
from emucoll.harness.scaling.sweep.store import HOW_TO_COMPARE, HOW_TO_RESUME, RunLibrary
from emucoll.harness.scaling.sweep.workloads import sweep_of
from emucoll.harness.spec.named_files import cluster_files
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.series import series_key
from emucoll.harness.spec.workloads import workload_of
from emucoll.loading import imported_with
from emucoll.source_files import loaded_own_modules, own_modules

INPUTS_FILE = "inputs.json"
_MAX_FILES_NAMED = 5
_first_digests: dict[ModuleType, str | None] = {}
"""The digest that each imported module's file had when a sweep of this process first used it."""


class InputFile(msgspec.Struct, frozen=True, kw_only=True):
    """A file on which a run depends."""

    name: str
    """A module's name, so that the module may move to another folder. Otherwise the path."""
    path: str
    digest: str | None
    """None if the file cannot be read."""


class _Sources(NamedTuple):
    """The options that decide which files a run reads. Many runs of a sweep share them."""

    modules: tuple[str, ...]
    cluster: str | None
    root: str
    own_files: tuple[str, ...]
    """The files that only this workload reads."""

    @classmethod
    def of(cls, spec: Spec) -> _Sources:
        modules, own_files = workload_of(spec).user_modules, sweep_of(spec).input_files(spec)
        return cls(tuple(modules), spec.cluster, spec.root, tuple(own_files))

    def read(self) -> list[InputFile]:
        """Return the files as they are now. Raises UsageError for a broken cluster file."""
        paths = [*cluster_files(self.cluster), *self.own_files]
        if self.root.startswith("libnccl:"):
            paths += filter(os.path.isfile, [self.root.removeprefix("libnccl:")])
        by_path = {os.path.normpath(path): path for path in paths}
        return _read_files(by_path | own_modules(self.modules))


class SweptInputs:
    """The user's files on which the runs of a sweep depend, as they are when it starts."""

    def __init__(self, specs: Sequence[Spec], library: RunLibrary) -> None:
        """Raises UsageError for a broken cluster file, and for a module whose import is stale."""
        self._library = library
        self._sources = {series: _Sources.of(series) for series in set(map(series_key, specs))}
        self._files = {sources: sources.read() for sources in set(self._sources.values())}
        self._computed_imports = {
            sources: _read_files(loaded_own_modules(imported_with(sources.modules)))
            for sources in self._files
        }
        """The modules that were seen to be imported, since the source may not have their names."""
        for series, sources in self._sources.items():
            if series.world == "virtual" and workload_of(series).uses_workers:  # in this process
                _reject_stale_modules(self._files[sources])

    def check_stored(self, points: Sequence[Point]) -> list[RunWarning]:
        """Raise UsageError if a file has changed since a stored run was made. Return a warning if
        that is unknown, as for the runs of emucoll 0.3.0 and earlier.
        """
        expected = {point.id: self._expected(point.spec) for point in points}
        digests: dict[str, set[str | None]] = {}
        for files in (*expected.values(), *self._computed_imports.values()):
            for file in files:
                digests.setdefault(file.name, set()).add(file.digest)
        unknown: dict[str, list[InputFile]] = {}
        for run_id in self._library.ids():
            if (stored := self._load(run_id)) is None:
                unknown[run_id] = expected.get(run_id, [])
                continue
            # Runs that this command does not ask for count too. An edit can change the ids of the
            # runs, and a later command may bring all runs of the folder into one table.
            changed = [f for f in stored if f.name in digests and f.digest not in digests[f.name]]
            if not changed and run_id in expected:
                names = {file.name for file in stored}
                others = (file for file in stored if file.name not in digests)
                changed += (file for file in _edited(others) if not _was_temporary(file))
                added = (file for file in expected[run_id] if file.name not in names)
                # Up to 0.4.0, the modules in a folder such as `my-packages` were not listed.
                changed += (file for file in added if "-packages" not in os.path.abspath(file.path))
            if changed:
                raise UsageError(
                    f"{_describe_change(changed)} since the saved run {run_id} was made, so the "
                    f"sweep cannot be resumed\nUndo the change, or choose another --out. "
                    f"{HOW_TO_COMPARE}",
                    error_code=ErrorCode.INPUT_CHANGED,
                )
        return _warn_of_unknown([files for files in unknown.values() if files])

    @contextmanager
    def recording(self, point: Point) -> Iterator[None]:
        """Store the files of the run that the block makes. Raises UsageError."""
        # The list is saved first, so that no run lacks it if the sweep is killed.
        saved = self._save(point)
        known_modules = set(sys.modules)
        yield
        sources = self._sources[series_key(point.spec)]
        # In virtual time, the workers' ranks have run in this process.
        if sources.modules and workload_of(point.spec).uses_workers:
            imported = loaded_own_modules(sys.modules.keys() - known_modules)
            self._computed_imports[sources] += _read_files(imported)
        if self._all_files(point.spec) != saved:
            self._save(point)

    def add_script_files(self, spec: Spec, result: RunResult) -> None:
        """Note the files that a script's ranks have imported. Only a run can tell them."""
        known = {file.path for file in self._all_files(spec)}
        new = result.script.files if result.script else []
        self._computed_imports[self._sources[series_key(spec)]] += _read_files(
            {path: path for path in new if path not in known}
        )

    def describe_change(self, spec: Spec) -> str | None:
        """Return which files of a run have changed since the sweep started; None if none has."""
        changed = _edited(self._all_files(spec))
        return _describe_change(changed) if changed else None

    def _expected(self, spec: Spec) -> list[InputFile]:
        """Return the files that are known before a run starts."""
        return self._files[self._sources[series_key(spec)]]

    def _all_files(self, spec: Spec) -> list[InputFile]:
        files = (*self._computed_imports[self._sources[series_key(spec)]], *self._expected(spec))
        return list({file.name: file for file in files}.values())

    def _save(self, point: Point) -> list[InputFile]:
        files, folder = self._all_files(point.spec), self._library.folder(point.id)
        if files:
            try:
                check_writable(folder)
                # Unlike msgspec, `json` can store a path that is not UTF-8.
                text = json.dumps(msgspec.to_builtins(files), indent=2)
                save_file(f"{text}\n".encode(), os.path.join(folder, INPUTS_FILE))
            except UsageError as error:
                raise UsageError(f"{error}. {HOW_TO_RESUME}") from error
        return files

    def _load(self, run_id: str) -> list[InputFile] | None:
        """Return the files of a stored run; None if it has no list. Raises UsageError."""
        path = Path(self._library.folder(run_id), INPUTS_FILE)
        try:
            return msgspec.convert(json.loads(path.read_bytes()), list[InputFile])
        except FileNotFoundError:
            return None
        except (OSError, ValueError, msgspec.ValidationError) as error:
            raise UsageError(
                f"cannot read {path}: {error}\nIt lists the files from which the run was made. "
                "Remove the run's folder, and --resume will make that run again."
            ) from error


def _read_files(paths_by_name: Mapping[str, str]) -> list[InputFile]:
    return [
        InputFile(name=name, path=_shorten(path), digest=_digest(path))
        for name, path in sorted(paths_by_name.items())
    ]


def _shorten(path: str) -> str:
    """Return a path below the working folder as a relative one, so that the folder may move."""
    return path.removeprefix(os.getcwd() + os.sep)


def _digest(path: str) -> str | None:
    try:
        return file_digest(path)
    except UsageError:
        return None


def _edited(files: Iterable[InputFile]) -> list[InputFile]:
    """Return those files that have another content now."""
    return [file for file in files if _digest(file.path) != file.digest]


def _was_temporary(file: InputFile) -> bool:
    """Return whether a file's folder is gone. Libraries such as PyTorch generate modules in a
    temporary folder, which is no edit by the user.
    """
    return not os.path.isdir(os.path.dirname(file.path) or os.curdir)


def remember_imported_modules() -> None:
    """Note the content of the user's loaded modules, for a sweep that runs in a fork."""
    for name, path in loaded_own_modules(list(sys.modules)).items():
        if isinstance(module := sys.modules[name], ModuleType) and (digest := _digest(path)):
            _first_digests.setdefault(module, digest)


def _reject_stale_modules(files: Iterable[InputFile]) -> None:
    """Raise UsageError if a module was edited after an earlier sweep of this process had seen
    it. Simulated ranks would run the old code, and their runs would be stored as the new code's.
    """
    for file in files:
        module = sys.modules.get(file.name)
        if (
            isinstance(module, ModuleType)
            and _first_digests.setdefault(module, file.digest) != file.digest
        ):
            raise UsageError(
                f"{_describe_change([file])} since this process imported it\nRestart Python, and "
                "give the sweep a new directory.",
                error_code=ErrorCode.INPUT_CHANGED,
            )


def _list_paths(files: Iterable[InputFile]) -> str:
    paths = sorted({printable(file.path) for file in files})
    if (more := len(paths) - _MAX_FILES_NAMED) > 1:
        paths[_MAX_FILES_NAMED:] = [f"{more:,} more files"]
    return join_words(paths)


def _describe_change(files: Collection[InputFile]) -> str:
    verb = "has" if len({file.path for file in files}) == 1 else "have"
    return f"{_list_paths(files)} {verb} changed"


def _warn_of_unknown(files_by_run: Sequence[Sequence[InputFile]]) -> list[RunWarning]:
    if not files_by_run:
        return []
    paths = _list_paths(file for files in files_by_run for file in files)
    text = (
        f"The content of {paths} is not recorded for {pluralize(len(files_by_run), 'saved run')}, "
        "as in all sweeps of emucoll 0.3.0 and earlier. If you have made an edit since, this "
        "result includes runs from before it. In that case, start again with another --out."
    )
    return [RunWarning(code="inputs-not-compared", text=text)]
