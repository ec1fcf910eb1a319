"""All commands by name, and the report of errors that a command cannot report itself."""

import contextlib
import importlib
import io
import socket
import sys
from typing import Any, NoReturn

import click

from emucoll import __version__
from emucoll.code_cache import WARNING_CODE, describe_ignored_files
from emucoll.errors import EmucollError, ErrorCode, shorten_long_values
from emucoll.harness.cli.decorator import Command, failure_document, own_arguments
from emucoll.harness.cli.forkserver import UnwindAfterFork
from emucoll.harness.cli.help import HELP_SETTINGS, DocumentedGroup, Entry
from emucoll.harness.cli.output import finish, is_stdout_broken, write_stderr
from emucoll.harness.exit_codes import USAGE
from emucoll.harness.report.failure import render_failure
from emucoll.harness.results.failures import failure_from_exception, failure_result
from emucoll.harness.results.schema import Document, RunResult
from emucoll.harness.runtime.processes.helper import defer_signals
from emucoll.harness.spec.options.remarks import remark

SUMMARIES_BY_JOB = {
    "Main commands": {
        "sweep": "Run many sizes and algorithms, and rank them for a large job.",
        "profile": "Find the bottleneck of a large job from small runs.",
        "check": "Test whether a change scales worse than the code before it.",
        "run": "Run an initialization on many ranks, and measure it.",
        "diagnose": "Find the rank that made a real job crash or hang.",
        "project": "Predict how long initialization takes on a cluster.",
        "report": "Write an HTML page about a saved result.",
    },
    "Prepare and watch runs": {
        "doctor": "Check whether a run fits this machine, without starting it.",
        "stacks": "Show where the ranks of a running command are waiting.",
        "attach": "Add this host to a run that is waiting for hosts.",
    },
    "Work with results": {
        "compare": "Compare two results, two git revisions, or logs of real jobs.",
        "runs": "List the saved runs.",
        "show": "Print the result of a saved run.",
        "history": "Show how a metric has changed from commit to commit.",
        "export": "Export a run to Perfetto, or an AllGather to LogGOPSim.",
    },
    "Study failures": {
        "ft": "Emulate fault-tolerant training, in which replicas fail.",
        "ett": "Calculate how much training time a job loses to failures.",
        "lab": "Test how well a tool finds the cause of a failed job.",
    },
    "Calibrate and check the predictions": {
        "calibrate": "Derive a cluster file from NCCL logs, or measure this machine.",
        "validate": "Compare emucoll's predictions with measured times.",
        "gallery": "Reproduce published cases of slow initialization.",
    },
    "List what is built in": {
        "plans": "List the built-in plans, or the steps of one.",
        "formations": "List the built-in algorithms that form the ring.",
        "allgathers": "List the built-in AllGather algorithms.",
        "clusters": "List the built-in clusters, or print a template for your own.",
    },
}
"""All commands, as the help lists them. Each summary repeats the first line of the command's
docstring, so that the help need not import any command.
"""
COMMANDS = tuple(name for summaries in SUMMARIES_BY_JOB.values() for name in summaries)
"""The names of all commands. Each is the function of that name in the module of that name, unless
_SHARED_MODULES names another module.
"""
_SHARED_MODULES = {
    **dict.fromkeys(("show", "history"), "runs"),
    **dict.fromkeys(("formations", "allgathers", "plans", "clusters"), "names"),
}


class _Commands(DocumentedGroup):
    """A group that imports only the command that is called: importing all takes half a second."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # Only the names are used: click suggests them after a typo.
        self.commands = {name: click.Command(name) for name in COMMANDS}

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of all commands, in the order of the help."""
        return list(COMMANDS)

    def command_entries(self, ctx: click.Context) -> dict[str, list[Entry]]:
        """Return the commands with their summaries, by job."""
        return {
            job: [Entry(name, summary) for name, summary in summaries.items()]
            for job, summaries in SUMMARIES_BY_JOB.items()
        }

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import a command and return it; None for an unknown name."""
        if cmd_name not in COMMANDS:
            return None
        # Most commands have a module of their own name.
        module_name = _SHARED_MODULES.get(cmd_name, cmd_name)
        with defer_signals():  # an import that a signal has interrupted cannot be repeated
            module = importlib.import_module(f"emucoll.harness.cli.{module_name}")
        command: click.Command = getattr(module, cmd_name)
        return command


_EPILOG = """
`emucoll COMMAND --help` describes a command and its options.

If you are new to emucoll, start with docs/guides/first-steps.md in its repository. The terms that
this help uses are defined in docs/concepts.md.
"""


@click.group(
    cls=_Commands,
    epilog=_EPILOG,
    context_settings=HELP_SETTINGS,
)
@click.version_option(__version__, prog_name="emucoll")
def commands() -> None:
    """Emulate how a training job with up to 100,000 ranks initializes its communicators, on CPUs.

    For example, this runs the initialization of NCCL 2.27.7 on 256 ranks:

        emucoll run -np 256 --plan nccl-2.27.7
    """
    # This runs before every command. It warns if cached compiled code is ignored as untrusted.
    if (warning := describe_ignored_files()) is not None:
        remark(warning, WARNING_CODE)


def _document_type() -> type[Document]:
    """Return the type of JSON document that the command in `sys.argv` prints; that of `run` if
    there is no such command.
    """
    name, subcommand, *_ = [*sys.argv[1:], "", ""]  # padded, since either may be missing
    command = commands.get_command(click.Context(commands), name)
    if isinstance(command, click.Group):  # only `emucoll ft` has subcommands
        command = command.commands.get(subcommand, command.commands["run"])
    return command.document if isinstance(command, Command) else RunResult


_INSTEAD_OF_PROGRAM = {
    "project": (
        "A program has no model that project could calculate with. Simulate it with `emucoll run "
        "--program … --world virtual --cluster …`, or extrapolate it with `emucoll profile "
        "--program … --target N`."
    ),
    "validate": (
        "This command checks the models of emucoll's own algorithms. Run the program with and "
        "without --world virtual, and give both results to `emucoll compare`."
    ),
    "compare": (
        "Compare two results of `emucoll run --program … --out DIR`. To compare two revisions, use "
        '--runs FILE, with program = "module:function" in that file.'
    ),
    "report": "Run `emucoll run --program … --out DIR`, and then `emucoll report DIR`.",
    "export": (
        "Run `emucoll run --program … --out DIR`, and then `emucoll export --perfetto FILE --from "
        "DIR`."
    ),
}
"""What to do instead, by the command that was given `--program`."""
_INSTEAD_OF_SCRIPT = {
    "validate": (
        "This command checks the models of emucoll's own algorithms. To check its answers to a "
        "script, run a few ranks with and without --real all, and use `emucoll compare`."
    ),
    "compare": (
        "Compare two results of `emucoll run --script … --out DIR`. To compare two revisions, use "
        "`emucoll check --script … --base REF`."
    ),
    "report": "Run `emucoll run --script … --out DIR`, and then `emucoll report DIR`.",
    "export": "A script's run has no trace. For its flame graph, use `emucoll profile --script`.",
}
_INSTEAD = {
    "--program": (_INSTEAD_OF_PROGRAM, "Use run, sweep, profile or doctor."),
    "--script": (_INSTEAD_OF_SCRIPT, "Use run, sweep, profile, project, check or doctor."),
}
"""For each option, the advice by command, and that for all other commands."""


def run_command() -> socket.socket:
    """Run the command in `sys.argv`.

    Ends by SystemExit, or by KeyboardInterrupt outside a run. It returns only in the fork server,
    with the socket on which that receives its requests.
    """
    try:
        # Outside its standalone mode, click leaves errors and exits to the handlers below.
        commands.main(prog_name="emucoll", standalone_mode=False)
    except UnwindAfterFork as unwind:
        return unwind.control  # this process is the new fork server
    except click.exceptions.Exit as exit_request:
        raise SystemExit(exit_request.exit_code) from None
    except click.Abort:  # what click makes of a KeyboardInterrupt
        raise KeyboardInterrupt from None
    except click.ClickException as error:
        if isinstance(error, click.NoSuchOption) and error.option_name in _INSTEAD and error.ctx:
            by_command, otherwise = _INSTEAD[error.option_name]
            advice = by_command.get(error.ctx.command_path.partition(" ")[2], otherwise)
            what = f"{error.ctx.command_path} has no option {error.option_name}"
            fail(failure_result(what, code=ErrorCode.UNKNOWN_OPTION, next=advice))
        if "--json" in own_arguments(sys.argv):
            is_unknown = isinstance(error, click.NoSuchOption)
            code = ErrorCode.UNKNOWN_OPTION if is_unknown else ErrorCode.INVALID_INPUT
            fail(failure_result(error.format_message(), code=code, next="See `emucoll --help`."))
        # click would block on a stderr that nobody reads, which write_stderr does not.
        usage_text = io.StringIO()
        with contextlib.redirect_stderr(usage_text):
            error.show()
        write_stderr(shorten_long_values(usage_text.getvalue()))
        raise SystemExit(USAGE) from None
    except EmucollError as error:
        fail(failure_from_exception(error))
    raise SystemExit  # click has returned by itself, as after --help


def fail(failed: RunResult) -> NoReturn:
    """Report a failure that the command itself could not report, and end with its exit code."""
    as_json = "--json" in own_arguments(sys.argv)
    # With --json the document has the error, unless stdout cannot be written to.
    if not as_json or is_stdout_broken():
        write_stderr(render_failure(failed))
    document = failure_document(_document_type(), failed) if as_json else failed
    finish(document, text="", as_json=as_json, exit_code=failed.exit_code)
