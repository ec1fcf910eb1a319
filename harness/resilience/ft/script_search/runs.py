"""Runs the script once, from the user's files or from a state. This runs in a pool's processes."""

import os
import tempfile
from pathlib import Path

import msgspec

from emucoll.harness.exit_codes import WRONG
from emucoll.harness.resilience.ft.script_search.states import Tree, rebuild
from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.layer.copying import remove_tree
from emucoll.harness.runtime.layer.view import Confinement
from emucoll.harness.runtime.script.failure import RankFailed
from emucoll.harness.runtime.script.import_cache import CACHE_VARIABLE
from emucoll.harness.runtime.script.lines import describe_caller, name_caller
from emucoll.harness.runtime.script.result import own_ranks_error
from emucoll.harness.runtime.script.run import record_saves
from emucoll.harness.runtime.script.save_log import EVENTS_FILE, Event, SaveLogSpec
from emucoll.harness.spec.run import Spec


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """A run that is to be made."""

    spec: Spec
    folder: str
    """The folder of the search, which has the first run's log."""
    confinement: Confinement
    tree: Tree | None = None
    """The files that a crash has left. It is None for the first run."""


class Run(msgspec.Struct, kw_only=True):
    """How a run has ended."""

    events: list[Event]
    error: RunError | None = None
    is_scripts_failure: bool = False
    """False if a limit of emucoll, or the guessed file of an absent rank, may be the cause."""
    had_inexact_answers: bool = False
    lacks_witnesses: bool = False
    """See `Recording`."""
    failed_code: str | None = None
    """The function and the source of the line that has raised an exception."""
    commands: list[str] = []
    """The lines at which the script has started other programs."""

    def steps(self, kind: str, rank: int = 0) -> list[Event]:
        """Return the steps of a rank."""
        return [event for event in self.events if (event.kind, event.rank) == (kind, rank)]

    def reads(self, with_appends: bool = False) -> set[str]:
        """Return the files of the crashed job whose content or size this run has looked at."""
        reads = (event for event in self.events if event.kind == "read")
        return {read.path for read in reads if with_appends or read.operation != "append"}


def run_script(request: Request) -> Run:
    """Make a run, which leaves nothing but the first run's log and layer."""
    os.environ[CACHE_VARIABLE] = request.folder
    own_folder = tempfile.mkdtemp(dir=request.folder)
    below, log = None, SaveLogSpec(request.folder, copies_files=True)
    if request.tree is not None:
        below, log = f"{own_folder}/crashed", SaveLogSpec(own_folder, copies_files=False)
        rebuild(request.tree, request.folder, below)
    events = Path(log.folder, EVENTS_FILE)
    events.touch()
    (recording, stopped), reads = record_saves(
        request.spec, request.folder, own_folder, below, log, request.confinement
    )
    # The end of the run may have cut the last line off.
    *lines, _ = events.read_bytes().split(b"\n")
    run = Run(events=[msgspec.json.decode(line, type=Event) for line in lines])
    run.events += [Event(kind="read", rank=0, operation="read", path=path) for path in reads]
    run.lacks_witnesses = recording.lacks_witnesses
    if request.tree is not None:  # the first run's files may have to be rescued
        remove_tree(own_folder)
    if stopped is None:
        run.error = own_ranks_error(recording)
        endings = filter(None, (rank.finished for rank in recording.ranks.values()))
        run.commands = sorted({name_caller(stack) for end in endings for stack in end.commands})
        return run
    run.error, exit_code = stopped.explain(recording)
    if isinstance(stopped, RankFailed):
        line = describe_caller(stopped.failed.stack)
        run.failed_code = f"{line['function']}: {line['code']}"
    run.had_inexact_answers = exit_code != WRONG
    if (error := stopped.error_if_answers_hold()) is not None:
        run.error, run.is_scripts_failure = error, True
    return run
