"""Serves the page of `--live`, which ends as the report. Errors here never fail a command."""

import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from emucoll.errors import UsageError
from emucoll.harness.formatting import printable
from emucoll.harness.report.live.board import Board, posting_to
from emucoll.harness.report.live.server import LiveServer
from emucoll.harness.results.storage import REPORT_FILE, RESULT_FILE, check_file_writable, save_file
from emucoll.harness.scaling.history.store import state_folder

LAST_REPORT_FILE = "live-report.html"
"""The file in the state folder that keeps the last report of a command without `--out`."""


@contextmanager
def live_page(
    title: str, port: int, out: str | None, note: Callable[[str], None]
) -> Iterator[str | None]:
    """Serve a page about the runs within the block. Yields the folder in which the block must save
    its result for the final report: `out`, or a temporary one. `note` prints a line for the user.
    """
    board = Board()
    server = _listen(board, title, port, note)
    if server is None:
        yield out
        return
    report = None
    try:
        note(f"live page: {server.url}")
        with posting_to(board), ExitStack() as stack:
            folder = stack.enter_context(tempfile.TemporaryDirectory()) if out is None else out
            yield folder
            report = _make_report(folder, out is None, note)
    finally:
        server.end(report)


def _listen(board: Board, title: str, port: int, note: Callable[[str], None]) -> LiveServer | None:
    """Return a server at `port`, or at another port if that one is not available."""
    try:
        return LiveServer(board, title, port)
    except OSError as error:
        if not port:
            note(f"WARNING live: there is no page: {error.strerror}")
            return None
        note(f"WARNING live: port {port} cannot be used ({error.strerror}); taking another")
        return _listen(board, title, 0, note)


def _make_report(folder: str, is_temporary: bool, note: Callable[[str], None]) -> bytes | None:
    """Return the report about `folder`, and keep it as a file: a short run is over before anybody
    has opened its page. None if the command has left no result.
    """
    from emucoll.harness.cli.html_report.build import write_report

    if not Path(folder, RESULT_FILE).exists():
        return None
    report, file = None, Path(folder, REPORT_FILE)
    try:
        if not file.exists():  # a profile writes its own
            write_report(folder)
        report = file.read_bytes()
        if is_temporary:
            file = state_folder() / LAST_REPORT_FILE
            check_file_writable(str(file))
            save_file(report, str(file))
        note(printable(f"report: {file}"))
    except (UsageError, OSError) as error:
        note(printable(f"WARNING live: the report is not kept: {error}"))
    return report
