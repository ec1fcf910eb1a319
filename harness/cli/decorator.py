"""The decorator that makes a function a command: it adds `--json` and `--quiet`, groups the help,
prints the result, and turns errors into a message, a JSON document and an exit code.
"""

import functools
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, NoReturn

import click
import msgspec
from click.core import ParameterSource

from emucoll import compiling
from emucoll.errors import HarnessError, OverLimit, Undecided, UsageError
from emucoll.guard import Guard
from emucoll.harness.cli.help import HELP_SETTINGS, DocumentedCommand
from emucoll.harness.cli.mistakes import advise, names_script
from emucoll.harness.cli.output import finish, write_stderr
from emucoll.harness.exit_codes import OK, UNDECIDED
from emucoll.harness.report.failure import render_failure
from emucoll.harness.report.model import Report
from emucoll.harness.report.progress import Progress
from emucoll.harness.report.text import render_full, render_summary
from emucoll.harness.results.failures import failure_from_exception
from emucoll.harness.results.schema import Document, RunFailed, RunResult
from emucoll.harness.runtime.processes import file_protection, skip_cleanup
from emucoll.harness.spec.options.option import RANKS, Option, OptionGroups, SpecType
from emucoll.harness.spec.options.remarks import READING, has_remark

QUIET = Option("--quiet", "Do not show progress on stderr.")
VERBOSE = Option(
    "-v, --verbose",
    "Print all tables before the verdict. Output to a pipe or a file always contains all tables.",
)
RARE = "Rarely needed"
"""The last heading of a command's help."""
_INVOCATION_OPTIONS = ("as_json", "quiet", "verbose", "live", "live_port")
"""The options whose values go to the Invocation, and not to the command's function."""


def json_option(document: type[Document]) -> Option:
    """Return `--json` for a command that prints this type of document."""
    text = f"Print the result as one JSON document, with the schema {document.schema}."
    return Option("--json", text, dest="as_json")


class Output(NamedTuple):
    """What a command prints when it ends."""

    result: Document
    """What goes to stdout with `--json`."""
    text: Report | str
    """What goes to stdout without `--json`."""
    exit_code: int = OK
    stderr: str = ""


@dataclass
class Invocation:
    """One call of a command: how the user wants its output, and what to print if it fails."""

    as_json: bool
    quiet: bool = False
    verbose: bool | None = None
    """None if the command has no `-v`, and so always prints its whole report."""
    live: bool = False
    live_port: int | None = None
    known_fields: dict[str, Any] = field(default_factory=dict)
    """Fields that the command's JSON document has even if the command fails, such as `spec`."""
    on_failure: Callable[[RunResult], Output] | None = None
    """Makes the output of a failure, for a command to which `known_fields` is not enough."""
    _progress: Progress | None = None
    _has_compiled: bool = False

    @property
    def progress(self) -> Progress:
        """The progress display on stderr.

        It starts at its first use, so that a fork server that is started before does not inherit
        the bar and its imports.
        """
        if self._progress is None:
            self._progress = Progress(enabled=not self.quiet, verbose=bool(self.verbose))
        return self._progress

    def note_compiling(self) -> None:
        """Say why the command has to wait, the first time that it waits for the compiler."""
        if not (self.quiet or self._has_compiled):
            self._has_compiled = True
            self.progress.note(compiling.NOTICE)

    def render(self, report: Report | str) -> str:
        """Return the text for stdout. A terminal gets only the verdict, unless `-v` was given."""
        if isinstance(report, str):
            return report
        if has_remark(READING) and _share_one_file():  # the reader has seen it on stderr
            others = [warning for warning in report.result.warnings if warning.code != READING]
            result = msgspec.structs.replace(report.result, warnings=others)
            report = msgspec.structs.replace(report, result=result)
        wants_summary = self.verbose is False and sys.stdout.isatty()
        return render_summary(report) if wants_summary else render_full(report)

    def failure_for_stderr(self, result: Document) -> str:
        """Return the result's failure if the user would not see it on stdout, and else nothing."""
        is_seen = self.as_json or sys.stdout.isatty() or _share_one_file()
        return "" if is_seen else render_failure(result)

    def close(self) -> None:
        """Remove the progress bar."""
        if self._progress is not None:
            self._progress.close()


def _share_one_file() -> bool:
    """Return whether stdout and stderr go to the same place, as after `2>&1`."""
    try:
        return os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno())
    except AttributeError, OSError, ValueError:  # one of them is closed, or is no file
        return False


class Command(DocumentedCommand):
    """A command that knows the type of its JSON document."""

    document: type[Document]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Give the words after `--` to the script, if there is one, and add advice to errors."""
        own = own_arguments(args)
        takes_arguments = any(param.name == "script_args" for param in self.params)
        if takes_arguments and names_script(own):
            args = [*own, *(f"--script-args={word}" for word in args[len(own) + 1 :])]
        try:
            with RANKS.warning_afterwards(ctx):
                return super().parse_args(ctx, list(args))  # click empties the list that it gets
        except click.UsageError as error:
            if (advice := advise(self, own, error)) is None:
                raise
            if isinstance(error, click.NoSuchOption):
                name = error.option_name
                raise click.NoSuchOption(
                    name, f"No such option: {name}. {advice}", ctx=ctx
                ) from None
            raise click.UsageError(f"{error.format_message().rstrip('.')}. {advice}", ctx) from None


def is_on_command_line(name: str) -> bool:
    """Return whether the user has given an option, even if with its default value."""
    return click.get_current_context().get_parameter_source(name) is ParameterSource.COMMANDLINE


def own_arguments(words: list[str]) -> list[str]:
    """Return the words of a command line before `--`, after which none is an option of emucoll."""
    return words[: words.index("--")] if "--" in words else words


def command(
    document: type[Document],
    options: list[Option] | OptionGroups | None = None,
    *,
    spec_type: SpecType | None = None,
    with_quiet: bool = False,
    common: Sequence[str] = (),
) -> Callable[[Callable[..., Output]], Command]:
    """Return a decorator that makes a command of the function's name, with its docstring as help.

        @command(LabResult, [Option("--seeds K", "Number of jobs.", COUNT)], spec_type=LabSpec)
        def lab(invocation: Invocation, **options: Any) -> Output:
            result = run_lab(LabSpec(**options))
            return Output(result, build_report(result))

    `document` is the type of what `--json` prints, also after a failure. `options` are a list, or
    lists by their heading in the help, of which one must be "Output". Options take their defaults
    from the fields of `spec_type`. `--json`, and with `with_quiet` also `--quiet`, are appended to
    the one list or to "Output", unless the command declares them there itself. A command without
    `--quiet` or `-v` accepts and ignores them. The help shows `rare` options in a last group.
    If there are `common` flags, `--help` describes only these, and `--help-all` describes all.
    """
    if isinstance(options, Mapping):
        groups, output_heading = dict(options), "Output"
    else:
        groups, output_heading = {"Options": options or []}, "Options"
    standard = [json_option(document), QUIET] if with_quiet else [json_option(document)]
    declared = groups[output_heading]
    declared_names = {option.name for option in declared}
    missing = [option for option in standard if option.name not in declared_names]
    # Every command accepts --quiet and -v, but its help lists them only if they have an effect.
    keys = {option.key for group in (*groups.values(), missing) for option in group}
    ignored = [option for option in (QUIET, VERBOSE) if option.key not in keys]
    groups[output_heading] = declared + missing
    click_groups: dict[str, list[click.Option]] = {heading: [] for heading in (*groups, RARE)}
    for heading, group in groups.items():
        for option in group:
            click_groups[RARE if option.rare else heading].append(option.to_click(spec_type))
    click_groups = {heading: group for heading, group in click_groups.items() if group}

    def decorate(function: Callable[..., Output]) -> Command:
        @functools.wraps(function)
        def callback(**values: Any) -> NoReturn:
            _run_and_exit(function, document, values)

        params = [option for group in click_groups.values() for option in group]
        for option in ignored:
            params.append(replace(option, hidden=True).to_click())
            params[-1].expose_value = False
        make_command = click.command(cls=Command, params=params, context_settings=HELP_SETTINGS)
        click_command = make_command(callback)
        click_command.document, click_command.groups = document, click_groups
        if common:
            click_command.shorten_help(common)
        return click_command

    return decorate


def _run_and_exit(
    function: Callable[..., Output], document: type[Document], values: dict[str, Any]
) -> NoReturn:
    """Call a command's function with the values of its options, print its output or its failure,
    and end the process.
    """
    # Options about the output, such as --json and --quiet, go to the Invocation. The function gets
    # the rest.
    invocation = Invocation(
        **{name: values.pop(name) for name in _INVOCATION_OPTIONS if name in values}
    )
    streams = sys.stdout, sys.stderr

    def fail_at_once(error: OverLimit) -> NoReturn:
        sys.stdout, sys.stderr = streams  # they are redirected while the user's code runs
        try:
            invocation.close()
            _print(invocation, _report_failure(invocation, document, failure_from_exception(error)))
        finally:
            skip_cleanup.end_at_once(UNDECIDED)

    Guard.last_resort = fail_at_once
    if (protection := file_protection.protection) is not None:
        uses_hosts = bool(values.get("launcher") or values.get("hosts"))
        protection.avoids_user_namespace = uses_hosts or function.__name__ in ("check", "compare")
    try:
        with closing(invocation), compiling.notifying(invocation.note_compiling):
            output = function(invocation, **values)
    except RunFailed as error:
        output = _report_failure(invocation, document, error.result)
    except (UsageError, HarnessError, Undecided) as error:
        output = _report_failure(invocation, document, failure_from_exception(error))
    _print(invocation, output)


def _print(invocation: Invocation, output: Output) -> NoReturn:
    """Print a command's output. Ends by SystemExit."""
    if output.stderr:
        write_stderr(output.stderr)
    text = "" if invocation.as_json else invocation.render(output.text)
    finish(output.result, text, invocation.as_json, output.exit_code)


def _report_failure(invocation: Invocation, document: type[Document], failed: RunResult) -> Output:
    """Explain a failure on stderr, unless the JSON document will explain it. Return the output for
    stdout, which the command may make itself by setting `on_failure`.
    """
    if not invocation.as_json:
        write_stderr(render_failure(failed))
    if invocation.on_failure is not None:
        return invocation.on_failure(failed)
    result = failure_document(document, failed, **invocation.known_fields)
    return Output(result, text="", exit_code=failed.exit_code)


def failure_document(document: type[Document], failed: RunResult, **fields: Any) -> Document:
    """Return a document of the given type that has the error of `failed`, and these `fields`."""
    if document is RunResult:  # `failed` has the wanted type already
        return msgspec.structs.replace(failed, **fields)
    return document(ok=False, error=failed.error, **fields)
