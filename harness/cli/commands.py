"""All commands by name, and the report of errors that a command cannot report itself."""

import contextlib
import importlib
import io
import socket
import sys
from collections.abc import Callable
from typing import Any, NoReturn

import click

from emucoll import __version__
from emucoll.code_cache import WARNING_CODE, describe_ignored_files
from emucoll.errors import EmucollError
from emucoll.harness.cli.forkserver import UnwindAfterFork
from emucoll.harness.cli.output import finish, is_stdout_broken, write_stderr
from emucoll.harness.exit_codes import exit_code_of
from emucoll.harness.report.failure import render_failure
from emucoll.harness.results.schema import Document, failure_result
from emucoll.harness.runtime.processes.helper import defer_signals
from emucoll.harness.spec.options.remarks import remark

_MODULES = {
    **{
        name: name
        for name in (
            *("run", "doctor", "compare", "calibrate", "validate", "project", "profile"),
            *("report", "ett", "ft", "export", "sweep", "runs", "check", "stacks", "attach"),
            *("gallery", "diagnose", "lab"),
        )
    },
    **dict.fromkeys(("show", "history"), "runs"),
    **dict.fromkeys(("formations", "allgathers", "plans"), "names"),
}
"""The file in this folder that has each command, in the order of the help."""


class _Commands(click.Group):
    """A group that imports only the command that is called: importing all takes half a second."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # Only the names are used: click suggests them after a typo.
        self.commands = {name: click.Command(name) for name in _MODULES}

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of all commands, in the order of the help."""
        return list(_MODULES)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import a command and return it; None for an unknown name."""
        if cmd_name not in _MODULES:
            return None
        with defer_signals():  # a signal must wait: half an import can't be done again
            module = importlib.import_module(f"emucoll.harness.cli.{_MODULES[cmd_name]}")
        command: click.Command = getattr(module, cmd_name)
        return command


@click.group(
    cls=_Commands,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
)
@click.version_option(__version__, prog_name="emucoll")
def commands() -> None:
    """Emulate the initialization of 100,000-rank collectives on CPUs, over real sockets."""
    if (ignored := describe_ignored_files()) is not None:
        remark(ignored, WARNING_CODE)


_DOCUMENTS = {
    "doctor": "results.schema.DoctorResult",
    "compare": "scaling.compare.schema.CompareResult",
    "check": "scaling.check.schema.CheckResult",
    "calibrate": "scaling.calibrate.schema.CalibrateResult",
    "validate": "scaling.validate.schema.ValidateResult",
    "project": "scaling.project.schema.ProjectResult",
    "profile": "scaling.profile.schema.ProfileResult",
    "report": "cli.html_report.schema.ReportResult",
    "ett": "resilience.ett.schema.EttResult",
    "gallery": "scaling.gallery.schema.GalleryResult",
    "diagnose": "diagnosis.diagnose.schema.DiagnoseResult",
    "lab": "diagnosis.lab.schema.LabResult",
    "ft": "resilience.ft.schema.FtResult",
    "ft fuzz": "resilience.ft.schema.FuzzResult",
    "ft torchft": "resilience.ft.coordination.schema.CoordinationResult",
    "export": "results.schema.ExportResult",
    "sweep": "scaling.sweep.schema.SweepResult",
    "stacks": "results.schema.StacksResult",
    "history": "scaling.history.schema.HistoryResult",
    "runs": "scaling.sweep.schema.RunsResult",
    **dict.fromkeys(("formations", "allgathers", "plans"), "results.schema.NamesResult"),
}
"""The type of the JSON document that each command prints, also when it fails, and the module in
emucoll.harness that defines it. `run` is missing: a failure has its type to begin with.
"""


def _document_of_command() -> Callable[..., Document] | None:
    """Return the document type of the command in `sys.argv`; None for `run` and unknown commands.

    Only that type's module is imported, so that an interrupted command ends soon.
    """
    place = _DOCUMENTS.get(" ".join(sys.argv[1:3])) or _DOCUMENTS.get("".join(sys.argv[1:2]))
    if place is None:
        return None
    module, _, name = place.rpartition(".")
    document: Callable[..., Document] = getattr(
        importlib.import_module(f"emucoll.harness.{module}"), name
    )
    return document


def run_command() -> socket.socket:
    """Run the command in `sys.argv`.

    Ends by SystemExit, or by KeyboardInterrupt outside a run. It returns only in the process from
    which the processes of runs are forked: that gets the socket over which it is told what to fork.
    """
    try:
        commands.main(prog_name="emucoll", standalone_mode=False)
    except UnwindAfterFork as parted:
        return parted.control
    except click.exceptions.Exit as leave:
        raise SystemExit(leave.exit_code) from None
    except click.Abort:  # what click makes of a KeyboardInterrupt
        raise KeyboardInterrupt from None
    except click.ClickException as error:
        if "--json" in sys.argv:
            fail(error.format_message(), 2, "see emucoll --help")
        shown = io.StringIO()
        with contextlib.redirect_stderr(shown):
            error.show()
        write_stderr(shown.getvalue())
        raise SystemExit(2) from None
    except EmucollError as error:
        fail(str(error), exit_code_of(error))
    raise SystemExit


def fail(what: str, exit_code: int, next: str | None = None) -> NoReturn:
    """Report an error that the command itself could not report, and end with `exit_code`."""
    failed = failure_result(what, exit_code=exit_code, next=next)
    as_json = "--json" in sys.argv
    if not as_json or is_stdout_broken():
        write_stderr(render_failure(failed))
    document: Document = failed
    kind = _document_of_command() if as_json else None
    if kind is not None:
        document = kind(ok=False, error=failed.error)
    finish(document, "", as_json, exit_code)
