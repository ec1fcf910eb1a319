"""Lets the user watch a long command: on a live page, and by asking for the ranks' stacks."""

import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import click
import msgspec

from emucoll.harness.cli.decorator import Invocation
from emucoll.harness.report.failure import render_stacks
from emucoll.harness.results.schema import Document
from emucoll.harness.runtime.ranks.stack_dump import serve_stack_dumps
from emucoll.harness.spec.options.option import PORT, Option

LIVE_OPTIONS = [
    Option(
        "--live",
        "Show the progress on a local web page, whose address is printed. The page turns into the "
        "report when the command ends.",
    ),
    Option(
        "--live-port PORT",
        "Like --live, but serve the page on this port of 127.0.0.1 instead of any free port.",
        PORT,
        rare=True,
    ),
]


@contextmanager
def allow_watching(
    invocation: Invocation, out: str | None, has_stacks: bool = True
) -> Iterator[str | None]:
    """Within the block, answer requests for the ranks' stacks (SIGQUIT, `emucoll stacks`), and
    serve the live page if the user asked for one. Without `has_stacks`, SIGQUIT only prints a note,
    and does not end the process.

    Yields the folder in which to save the result: `out`, or a temporary one if the live page needs
    a folder and `out` is None. `restore_out` removes the temporary name from a result.
    """
    note = invocation.progress.note  # prints a line for the user on stderr
    with ExitStack() as stack:
        if has_stacks:
            stack.enter_context(serve_stack_dumps(lambda dump: note(render_stacks(dump).rstrip())))
        else:
            message = "This command cannot show the stacks of its ranks. Press Ctrl-C to end it."
            previous_handler = signal.signal(signal.SIGQUIT, lambda *_: note(message))
            stack.callback(signal.signal, signal.SIGQUIT, previous_handler)
        if invocation.live or invocation.live_port is not None:
            from emucoll.harness.cli.live_session import live_page

            title = click.get_current_context().command_path
            port = invocation.live_port or 0  # 0 is any free port
            out = stack.enter_context(live_page(title, port, out, note))
        yield out


def restore_out(result: Document, out: str | None) -> None:
    """Put the user's `--out` back into the result's spec, in place of a temporary folder."""
    if result.spec is not None:
        result.spec = msgspec.structs.replace(result.spec, out=out)
