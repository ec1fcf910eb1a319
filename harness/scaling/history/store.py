"""Keeps runs in the user's state folder, and drops the oldest.

Each run is a folder `runs/ID` with its result.json, as in a sweep, and its line of the list in
entry.json. There is no index and no lock: homes are often on NFS, and runs end at the same time.
"""

import os
import re
import secrets
import shutil
from contextlib import suppress
from pathlib import Path
from statistics import median

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.results.codec import to_json
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.storage import RESULT_FILE
from emucoll.harness.scaling.sweep.schema import Commit, KeptRun
from emucoll.harness.scaling.sweep.store import RUNS_FOLDER, RunLibrary, index_entry
from emucoll.harness.spec.user_text import quoted

HISTORY_VARIABLE, STATE_VARIABLE = "EMUCOLL_HISTORY", "EMUCOLL_STATE"
"""The environment variables with the number of runs to keep, or `off`, and with the folder."""
DEFAULT_RUNS, MAX_BYTES = 1000, 100 * 2**20
"""The most runs, unless the user says otherwise, and the most bytes that are kept."""
ENTRY_FILE = "entry.json"
LAST = "last"
"""The name that stands for the id of the newest run."""
_ID = re.compile(r"[0-9a-f]{8}")


def state_folder() -> Path:
    """Return the folder for what emucoll keeps without being asked. It may not exist yet."""
    if named := os.environ.get(STATE_VARIABLE):
        return Path(os.path.expanduser(named))
    return Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"), "emucoll")


def runs_to_keep() -> int:
    """Return how many runs the user wants kept; 0 if the history is off. Raises UsageError."""
    setting = os.environ.get(HISTORY_VARIABLE, "").strip().lower()
    if setting in ("", "on", "yes", "true"):
        return DEFAULT_RUNS
    if setting in ("off", "no", "false", "none"):
        return 0
    # 1 may be meant as "on", and would then remove the whole history.
    if re.fullmatch(r"[0-9]{1,9}", setting):
        return DEFAULT_RUNS if setting == "1" else int(setting)
    raise UsageError(f"{HISTORY_VARIABLE} is {quoted(setting)}: expected off, or a number of runs")


class History:
    """The kept runs of this user."""

    def __init__(self) -> None:
        """Find the folder; nothing is opened or created yet."""
        self.library = RunLibrary(str(state_folder()))
        self._runs = state_folder() / RUNS_FOLDER

    def keep(self, result: RunResult, commit: Commit | None, most_runs: int) -> str:
        """Keep a run as the newest of at most `most_runs`, and return its id. Raises UsageError."""
        run = secrets.token_hex(4)
        entry = KeptRun(
            **msgspec.structs.asdict(index_entry(run, 1, result)), commit=commit, kind=result.kind
        )
        if result.repeats:
            formed_s = [run.formation_s for run in result.repeats if run.formation_s is not None]
            entry = msgspec.structs.replace(
                entry,
                total_s=median(each.total_s for each in result.repeats),
                formation_s=median(formed_s) if formed_s else None,
            )
        files = {RESULT_FILE: to_json(result), ENTRY_FILE: msgspec.json.encode(entry)}
        try:
            self._runs.mkdir(mode=0o700, parents=True, exist_ok=True)
            (self._runs / run).mkdir()
            for name, data in files.items():
                (self._runs / run / name).write_bytes(data)
            # The file system's own clock is too coarse to say which of two quick runs is newer.
            os.utime(self._runs / run / ENTRY_FILE, (entry.finished_at, entry.finished_at))
            self._drop_oldest(most_runs)
        except OSError as error:
            shutil.rmtree(self._runs / run, ignore_errors=True)
            raise UsageError(
                f"cannot write to {self._runs}: {error.strerror}; {STATE_VARIABLE} names another "
                f"folder, {HISTORY_VARIABLE}=off keeps no runs"
            ) from None
        return run

    def _drop_oldest(self, most_runs: int) -> None:
        """Remove runs beyond the bounds, but never the newest, and no folder that is not ours."""
        found = []
        for name in filter(_ID.fullmatch, os.listdir(self._runs)):
            with suppress(OSError, KeyError), os.scandir(self._runs / name) as files:
                stats = {file.name: file.stat() for file in files}
                size = sum(each.st_size for each in stats.values())
                found.append((stats[ENTRY_FILE].st_mtime_ns, size, name))
        total = 0
        for newer, (_, size, name) in enumerate(sorted(found, reverse=True)):
            total += size
            if newer and (newer >= most_runs or total > MAX_BYTES):
                shutil.rmtree(self._runs / name, ignore_errors=True)

    def entries(self) -> list[KeptRun]:
        """Return all kept runs, the oldest first, but for those that cannot be read."""
        found = []
        with suppress(OSError):
            for file in self._runs.glob(f"*/{ENTRY_FILE}"):
                with suppress(OSError, ValueError, msgspec.DecodeError):
                    found.append(msgspec.json.decode(file.read_bytes(), type=KeptRun))
        return sorted(found, key=lambda entry: entry.finished_at)

    def find(self, start: str) -> str | None:
        """Return the id that begins with `start`, or the newest for `last`; None if there is no
        such run. Raises UsageError if there are several.
        """
        ids = [entry.id for entry in self.entries()]
        if start == LAST:
            return ids[-1] if ids else None
        found = [each for each in ids if start and each.startswith(start)]
        if len(found) > 1:
            raise UsageError(f"{start!r} may be {len(found)} runs, such as {', '.join(found[:3])}")
        return found[0] if found else None

    def folder_of(self, name: str) -> str:
        """Return `name` if it is a path that exists or is no kept run, else that run's folder."""
        run = None if os.path.lexists(name) else self.find(name)
        return name if run is None else self.library.folder(run)
