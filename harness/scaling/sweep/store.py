"""Stored runs: the folder DIR/runs has a folder for each run, in the form that `emucoll run --out`
writes, and DIR/index.sqlite has a row for each, so that thousands of runs can be searched quickly.

A run is stored once its result.json exists, since that file is written last and whole. The index
can be made again from those files. Errors of the file system and of SQLite become a UsageError.
"""

import contextlib
import sqlite3
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import msgspec

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.results.codec import decode, from_json, read_schema_name
from emucoll.harness.results.file_names import RESULT_FILE
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.sweep.schema import StoredRun, SweepResult
from emucoll.harness.spec.text_files import is_file

INDEX_FILE = "index.sqlite"
RUNS_FOLDER = "runs"
DEFAULT_FOLDER = "out/sweep"
"""The folder in which sweeps are saved and looked for unless the command line names another."""
_COLUMNS = StoredRun.__struct_fields__
"""The columns of the index."""
_CREATE_TABLE = f"CREATE TABLE IF NOT EXISTS runs ({', '.join(_COLUMNS)}, PRIMARY KEY (id))"
LOCK_TIMEOUT_S = 30.0
"""The seconds to wait while another process writes to the index."""
HOW_TO_RESUME = "The saved runs are intact. Fix the problem, and continue with --resume."
HOW_TO_COMPARE = "To compare the two sweeps, run `emucoll compare OLD NEW`."
_HOW_TO_REINDEX = f"Remove {INDEX_FILE}, and run the sweep again with --resume to rebuild it."


class RunLibrary:
    """The stored runs below one directory."""

    def __init__(self, directory: str) -> None:
        self.directory = directory
        self._path = Path(directory)

    def folder(self, run_id: str) -> str:
        """Return the folder of the run with this id."""
        return str(self._path / RUNS_FOLDER / run_id)

    def __contains__(self, run_id: str) -> bool:
        """Return whether the run with this id is stored, and whole."""
        # The result file is written last, and atomically.
        return is_file(self._path / RUNS_FOLDER / run_id / RESULT_FILE)

    def ids(self) -> list[str]:
        """Return the ids of all stored runs, whether the index has them or not. Raises
        UsageError.
        """
        folder = self._path / RUNS_FOLDER
        try:
            return sorted(entry.name for entry in folder.iterdir() if entry.name in self)
        except FileNotFoundError, NotADirectoryError:
            return []
        except OSError as error:
            raise UsageError(f"cannot read {self.directory}: {error.strerror}") from None

    def resolve_id(self, prefix: str) -> str:
        """Return the id of the only stored run whose id begins with `prefix`. Raises UsageError if
        there is none, or if there are several.
        """
        ids = self.ids()
        # A whole id wins even if it begins others, as that of repeat 1 begins that of repeat 10.
        matches = (
            [prefix] if prefix in ids else [run_id for run_id in ids if run_id.startswith(prefix)]
        )
        if len(matches) == 1:
            return matches[0]
        if not ids:
            raise UsageError(f"{self.directory} contains no saved runs")
        if not matches:
            raise UsageError(
                f"no run in {self.directory} is called {prefix!r}. To list the runs, run "
                f"`emucoll runs --in {self.directory}`.",
                error_code=ErrorCode.UNKNOWN_NAME,
            )
        raise ambiguous_id_error(prefix, matches)

    def load(self, run_id: str) -> RunResult:
        """Return the result of the run with this id. Raises UsageError."""
        path = Path(self.folder(run_id)) / RESULT_FILE
        try:
            return from_json(path.read_bytes())
        except OSError as error:
            raise UsageError(f"cannot read {path}: {error.strerror}") from None
        except UsageError as error:
            raise UsageError(f"{path}: {error}") from error

    def check_sweep_result(self) -> None:
        """Raise UsageError if the sweep's own result, which resuming would replace, is damaged or
        has a newer format.
        """
        if not is_file(path := self._path / RESULT_FILE):
            return
        try:
            data = path.read_bytes()
            if read_schema_name(data).split("/")[0] == SweepResult.schema.split("/")[0]:
                decode(data, SweepResult)
        except OSError as error:
            raise UsageError(f"cannot read {path}: {error.strerror}") from None
        except UsageError as error:
            advice = "Move that file away, and --resume will make it again from the saved runs."
            raise UsageError(f"{path}: {error}\n{advice}") from error

    # -- the index

    def add_to_index(self, results: Mapping[str, tuple[int, RunResult]]) -> None:
        """Add runs to the index. `results` has the repeat number and the result by run id."""
        rows = [
            msgspec.structs.astuple(index_entry(run_id, repeat, result))
            for run_id, (repeat, result) in results.items()
        ]
        names, placeholders = ", ".join(_COLUMNS), ", ".join("?" * len(_COLUMNS))
        with self._open_index(create=True) as index:
            index.executemany(
                f"INSERT OR REPLACE INTO runs ({names}) VALUES ({placeholders})", rows
            )

    def indexed_ids(self) -> set[str]:
        """Return the ids of the runs in the index."""
        with self._open_index(create=True) as index:
            return {run_id for (run_id,) in index.execute("SELECT id FROM runs")}

    def find(self, wanted: Mapping[str, Sequence[object]]) -> tuple[list[StoredRun], int]:
        """Return the runs whose columns have one of the `wanted` values, in the order in which they
        ended, and the number of all runs in the index.
        """
        assert wanted.keys() <= set(_COLUMNS)  # column names go into the SQL unescaped
        parameters = [value for values in wanted.values() for value in values]
        with self._open_index(create=False) as index:
            # The columns are named, since an index of a newer release may have more.
            missing = _missing_columns(index)
            columns = {name: "NULL" if name in missing else name for name in _COLUMNS}
            conditions = [
                f"{columns[name]} IN ({', '.join('?' * len(wanted[name]))})" for name in wanted
            ]
            where = f"WHERE {' AND '.join(conditions)}" if conditions else ""
            query = (
                f"SELECT {', '.join(columns.values())} FROM runs {where} ORDER BY finished_at, id"
            )
            runs = [_from_row(row) for row in index.execute(query, parameters)]
            (count,) = index.execute("SELECT COUNT(*) FROM runs").fetchone()
        return runs, count

    @contextlib.contextmanager
    def _open_index(self, create: bool) -> Iterator[sqlite3.Connection]:
        """Open the index for the time of a `with` block, and commit what was written. With `create`
        a missing index is created; without, it raises UsageError.
        """
        path = self._path / INDEX_FILE
        if not create and not is_file(path):
            raise UsageError(
                f"{self.directory} contains no saved runs. To create some, run "
                f"`emucoll sweep … --out {self.directory}`."
            )
        try:
            self._path.mkdir(parents=True, exist_ok=True)
            # closing() closes the connection, and the connection's own context commits.
            with contextlib.closing(sqlite3.connect(path, timeout=LOCK_TIMEOUT_S)) as index, index:
                if create:
                    index.execute(_CREATE_TABLE)
                    for name in _missing_columns(index):
                        index.execute(f"ALTER TABLE runs ADD COLUMN {name}")
                yield index
        except (sqlite3.Error, OSError) as error:
            is_disk_full = getattr(error, "sqlite_errorname", "") == "SQLITE_FULL"
            advice = HOW_TO_RESUME if is_disk_full else _HOW_TO_REINDEX
            raise UsageError(f"cannot use {path}: {error}. {advice}") from error


def ambiguous_id_error(prefix: str, matches: Sequence[str]) -> UsageError:
    """Return the error for the beginning of an id that several runs share."""
    return UsageError(f"{prefix!r} matches {len(matches)} runs, such as {', '.join(matches[:3])}")


def _missing_columns(index: sqlite3.Connection) -> list[str]:
    """Return the columns that were added after the release which has made this index."""
    present = {name for _, name, *_ in index.execute("PRAGMA table_info(runs)")}
    return [name for name in _COLUMNS if name not in present]


def index_entry(run_id: str, repeat: int, result: RunResult) -> StoredRun:
    """Return the row of the index for a run that has just ended."""
    spec = result.spec
    assert spec is not None, "a run that has begun has a spec"
    return StoredRun(
        id=run_id,
        finished_at=time.time(),
        ok=result.ok,
        nranks=spec.nranks,
        repeat=repeat,
        plan=spec.plan,
        formation=spec.formation,
        allgather=spec.allgather,
        record_bytes=spec.record_bytes,
        total_s=result.total_s,
        formation_s=None if result.formation is None else result.formation.seconds,
        cpu_s=None if result.work.ranks is None else result.work.ranks.cpu_s,
        wrong=result.wrong,
        library=spec.library,
        real=spec.real,
        program=spec.program,
        script=spec.script,
    )


def _from_row(row: Sequence[object]) -> StoredRun:
    """Return a row of the index as a StoredRun. Raises UsageError if another release wrote it in
    another form.
    """
    try:
        # The conversion is not strict, since SQLite stores booleans as integers.
        return msgspec.convert(dict(zip(_COLUMNS, row, strict=True)), StoredRun, strict=False)
    except (msgspec.ValidationError, ValueError) as error:
        raise UsageError(
            f"another release of emucoll wrote the index ({error}). {_HOW_TO_REINDEX}"
        ) from error
