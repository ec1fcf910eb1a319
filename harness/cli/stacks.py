"""`emucoll stacks`: asks a running command where its ranks wait."""

import shlex

import click
import psutil

from emucoll.errors import UsageError
from emucoll.harness.cli.decorator import Invocation, Output, command
from emucoll.harness.report.failure import render_stacks
from emucoll.harness.results.schema import StacksResult
from emucoll.harness.runtime.ranks.stack_dump import request_stacks, running_commands


@command(StacksResult)
@click.argument("pid", type=click.IntRange(1, 2**31 - 1), required=False)
def stacks(_: Invocation, pid: int | None) -> Output:
    """Show where the ranks of a running command are waiting.

    Use this command from a second terminal if `emucoll run`, `emucoll sweep` or `emucoll profile`
    seems to hang. It prints the source lines in which the ranks wait, and the run continues. PID is
    the process id of the running command. You need it only if several commands are running.

        emucoll stacks

    The exit code is 2 if no such command is running, and 3 if the command does not answer.
    """
    pid = pid or _find_only_command()
    dump = request_stacks(pid)
    return Output(StacksResult(ok=True, pid=pid, stacks=dump), render_stacks(dump))


def _find_only_command() -> int:
    """Return the process id of the one running command. Raises UsageError for none or several."""
    pids = running_commands()
    if not pids:
        raise UsageError("you have no emucoll run, sweep or profile in progress on this machine")
    if len(pids) > 1:
        listed = "".join(f"\n{pid}: {_command_line(pid)}" for pid in pids)
        raise UsageError(
            f"{len(pids)} commands are running. Choose one with `emucoll stacks PID`.{listed}"
        )
    return pids[0]


def _command_line(pid: int) -> str:
    """Return the arguments of a process, without its interpreter."""
    try:
        return shlex.join(psutil.Process(pid).cmdline()[1:])
    except psutil.Error:
        return "has just ended"
