"""Keeps runs in the user's state folder, and drops the oldest.

Each run is a folder `runs/ID` with its result.json, as in a sweep, and its line of the list in
entry.json. There is no index and no lock: homes are often on NFS, and runs end at the same time.
"""

import os
import re
import secrets
import shutil
from collections.abc import Iterable
from contextlib import suppress
from statistics import median

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.results.codec import to_json
from emucoll.harness.results.file_names import RESULT_FILE
from emucoll.harness.results.schema import RunResult, RunWarning
from emucoll.harness.results.state import STATE_VARIABLE, state_folder
from emucoll.harness.scaling.sweep.schema import Commit, PastRun
from emucoll.harness.scaling.sweep.store import (
    RUNS_FOLDER,
    RunLibrary,
    ambiguous_id_error,
    index_entry,
)
from emucoll.harness.spec.user_text import quoted

HISTORY_VARIABLE = "EMUCOLL_HISTORY"
"""The environment variable with the number of runs to keep, or `off`."""
DEFAULT_RUNS, MAX_BYTES = 1000, 100 * 2**20
"""The most runs, unless the user sets another number, and the most bytes that are kept."""
ENTRY_FILE = "entry.json"
LAST = "last"
"""The name that stands for the id of the newest run."""
_RUN_ID = re.compile(r"[0-9a-f]{8}")


def runs_to_keep() -> int:
    """Return how many runs the user wants kept; 0 if the history is off. Raises UsageError."""
    setting = os.environ.get(HISTORY_VARIABLE, "").strip().lower()
    if setting in ("", "on", "yes", "true"):
        return DEFAULT_RUNS
    if setting in ("off", "no", "false", "none"):
        return 0
    # "1" is read as "on": keeping one run, if it was not meant, would remove the whole history.
    if re.fullmatch(r"[0-9]{1,9}", setting):
        return DEFAULT_RUNS if setting == "1" else int(setting)
    raise UsageError(f"{HISTORY_VARIABLE} is {quoted(setting)}: expected off, or a number of runs")


class History:
    """The user's past runs, in the state folder."""

    def __init__(self) -> None:
        self.library = RunLibrary(str(state_folder()))
        self._runs_folder = state_folder() / RUNS_FOLDER

    def add(self, result: RunResult, commit: Commit | None, max_runs: int) -> str:
        """Store a run as the newest of at most `max_runs`, and return its id. Raises UsageError."""
        run_id = secrets.token_hex(4)
        fields = msgspec.structs.asdict(index_entry(run_id, repeat=1, result=result))
        if result.repeats:  # with --repeat, list the medians and not the last repeat's times
            formed_s = [run.formation_s for run in result.repeats if run.formation_s is not None]
            fields["total_s"] = median(run.total_s for run in result.repeats)
            fields["formation_s"] = median(formed_s) if formed_s else None
        entry = PastRun(**fields, commit=commit, kind=result.kind)
        folder = self._runs_folder / run_id
        try:
            self._runs_folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            folder.mkdir()
            (folder / RESULT_FILE).write_bytes(to_json(result))
            (folder / ENTRY_FILE).write_bytes(msgspec.json.encode(entry))
            # The oldest runs are found by this file's time. Set it exactly, since the file
            # system's own clock is too coarse to order two quick runs.
            os.utime(folder / ENTRY_FILE, (entry.finished_at, entry.finished_at))
            self._drop_oldest(max_runs)
        except OSError as error:
            shutil.rmtree(folder, ignore_errors=True)
            raise UsageError(
                f"cannot write to {self._runs_folder}: {error.strerror}. Set {STATE_VARIABLE} to "
                f"another folder, or set {HISTORY_VARIABLE}=off."
            ) from None
        return run_id

    def _drop_oldest(self, max_runs: int) -> None:
        """Remove the oldest runs beyond `max_runs` or MAX_BYTES. The newest run always stays, and
        so does any folder that does not look like a run.
        """
        runs = []
        for name in filter(_RUN_ID.fullmatch, os.listdir(self._runs_folder)):
            # Another process may be removing the folder, or not have written its entry yet.
            with suppress(OSError, KeyError), os.scandir(self._runs_folder / name) as files:
                stats = {file.name: file.stat() for file in files}
                size = sum(stat.st_size for stat in stats.values())
                runs.append((stats[ENTRY_FILE].st_mtime_ns, size, name))
        total_bytes = 0
        for newer_runs, (_, size, name) in enumerate(sorted(runs, reverse=True)):
            total_bytes += size
            if newer_runs > 0 and (newer_runs >= max_runs or total_bytes > MAX_BYTES):
                shutil.rmtree(self._runs_folder / name, ignore_errors=True)

    def entries(self) -> list[PastRun]:
        """Return all runs, the oldest first. Those that cannot be read are skipped."""
        entries = []
        with suppress(OSError):
            for file in self._runs_folder.glob(f"*/{ENTRY_FILE}"):
                with suppress(OSError, ValueError, msgspec.DecodeError):
                    entries.append(msgspec.json.decode(file.read_bytes(), type=PastRun))
        return sorted(entries, key=lambda entry: entry.finished_at)

    def warn_of_unlisted(self, listed: Iterable[str]) -> list[RunWarning]:
        """Return a warning if runs are stored besides those with these ids."""
        if not (others := sorted(set(self.library.ids()) - set(listed))):
            return []
        text = f"Some runs cannot be read, and are left out: {', '.join(others[:8])}."
        return [RunWarning(code="damaged", text=text)]

    def find(self, prefix: str) -> str | None:
        """Return the id that begins with `prefix`, or the newest for `last`; None if there is no
        such run. Raises UsageError if there are several.
        """
        if prefix == LAST:
            return entries[-1].id if (entries := self.entries()) else None
        matches = [run_id for run_id in self.library.ids() if prefix and run_id.startswith(prefix)]
        if len(matches) > 1:
            raise ambiguous_id_error(prefix, matches)
        return matches[0] if matches else None

    def resolve(self, name: str) -> str:
        """Resolve a command-line argument to a folder: that of the run whose id begins with `name`,
        unless `name` is an existing path or matches no run.
        """
        run = None if os.path.lexists(name) else self.find(name)
        return name if run is None else self.library.folder(run)
