"""What long commands offer to somebody who looks on: a live page, stacks, and a short answer."""

import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import click
import msgspec

from emucoll.harness.report.failure import render_stacks
from emucoll.harness.report.progress import Progress
from emucoll.harness.results.schema import Document
from emucoll.harness.runtime.ranks.stack_dump import accept_inquiries
from emucoll.harness.spec.options.run import Command

verbose_option = click.option(
    "-v", "--verbose", is_flag=True, help="Print all tables on a terminal, too, as into a pipe."
)


def wants_short_answer(verbose: bool) -> bool:
    """Return whether a person reads stdout who has not asked for all tables."""
    return not verbose and sys.stdout.isatty()


def live_options(command: Command) -> Command:
    """Give a command `--live` and `--live-port`."""
    command = click.option(
        "--live-port",
        type=click.IntRange(0, 65535),
        metavar="PORT",
        help="As --live, at this port of 127.0.0.1 [any free one].",
    )(command)
    return click.option(
        "--live", is_flag=True, help="Serve a page that shows how it goes, and ends as the report."
    )(command)


def pop_live_port(options: dict[str, Any]) -> int | None:
    """Take the live page's options out of `options`, and return its port: 0 for any, None for no
    page.
    """
    live, port = options.pop("live"), options.pop("live_port")
    return port or 0 if live else port


@contextmanager
def watched(
    progress: Progress, live_port: int | None, out: str | None, has_stacks: bool = True
) -> Iterator[str | None]:
    """Let the user look at the runs within the block. It gets the folder for its result: `out`, or
    a temporary one if the live page needs that; see `restore_out`.
    """
    with ExitStack() as stack:
        if has_stacks:
            stack.enter_context(
                accept_inquiries(lambda s: progress.note(render_stacks(s).rstrip()))
            )
        else:
            none = "the ranks of this command tell no stacks; Ctrl-C ends it"
            before = signal.signal(signal.SIGQUIT, lambda *_: progress.note(none))
            stack.callback(signal.signal, signal.SIGQUIT, before)
        if live_port is not None:
            from emucoll.harness.cli.live_session import live_page

            title = click.get_current_context().command_path
            out = stack.enter_context(live_page(title, live_port, out, progress.note))
        yield out


def restore_out(result: Document, out: str | None) -> None:
    """Let a result name the folder that the user has asked for, and never a temporary one."""
    if result.spec is not None:
        result.spec = msgspec.structs.replace(result.spec, out=out)
