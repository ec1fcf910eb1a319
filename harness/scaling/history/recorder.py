"""Puts the run of a command into the history. Whatever goes wrong is told, and fails nothing."""

from collections.abc import Callable

from emucoll.errors import UsageError
from emucoll.harness.formatting import printable
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.history.commits import find_commit
from emucoll.harness.scaling.history.store import History, runs_to_keep
from emucoll.harness.spec.run import Spec


class Keeper:
    """The keeper of one run."""

    def __init__(self, spec: Spec, note: Callable[[str], None]) -> None:
        """Note the commit now: the user may edit and commit while the run goes on."""
        self._note = note
        self._most_runs = 0
        try:
            self._most_runs = runs_to_keep()
        except UsageError as error:
            self._warn(error)
        self._commit = find_commit(spec) if self._most_runs else None

    def keep(self, result: RunResult) -> str | None:
        """Keep the result and return its id; None if it is not kept."""
        if not self._most_runs:
            return None
        try:
            return History().keep(result, self._commit, self._most_runs)
        except UsageError as error:
            self._warn(error)
            return None

    def _warn(self, error: UsageError) -> None:
        self._note(printable(f"WARNING history: this run is not kept: {error}"))
