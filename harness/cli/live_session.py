"""Serves the page of `--live`, which ends as the report. Errors here never fail a command."""

import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from emucoll.errors import UsageError
from emucoll.harness.formatting import printable
from emucoll.harness.report.live.board import Board, posting_to
from emucoll.harness.report.live.server import LiveServer
from emucoll.harness.results.file_names import REPORT_FILE, RESULT_FILE
from emucoll.harness.results.state import state_folder
from emucoll.harness.results.storage import check_file_writable, latest_directory, save_file

LAST_REPORT_FILE = "live-report.html"
"""The file in the state folder that keeps the last report of a command without `--out`."""


@contextmanager
def live_page(
    title: str, port: int, out: str | None, note: Callable[[str], None]
) -> Iterator[str | None]:
    """Serve a page about the runs within the block. Yields the folder in which the block must save
    its result for the final report: `out`, or a temporary one. `note` prints a line for the user.
    """
    board = Board()  # runs post their progress here, and the server reads it
    server = _listen(board, title, port, note)
    if server is None:  # the command goes on without a page
        yield out
        return
    report = None
    try:
        note(f"live page: {server.url}")
        with posting_to(board), ExitStack() as stack:
            folder = stack.enter_context(tempfile.TemporaryDirectory()) if out is None else out
            yield folder
            report = _make_report(latest_directory(folder), is_temporary=out is None, note=note)
    finally:
        server.end(report)  # an open page turns into the report, if there is one


def _listen(board: Board, title: str, port: int, note: Callable[[str], None]) -> LiveServer | None:
    """Return a server of the live page at `port`, or at any free port if that one is 0 or cannot be
    used. Return None if no port works. `note` prints a warning for the user.
    """
    try:
        return LiveServer(board, title, port)
    except OSError as error:
        if port == 0:
            note(f"WARNING live: The live page cannot be served ({error.strerror}).")
            return None
        note(f"WARNING live: Port {port} cannot be used ({error.strerror}). Trying another.")
        return _listen(board, title, port=0, note=note)


def _make_report(folder: str, is_temporary: bool, note: Callable[[str], None]) -> bytes | None:
    """Return the HTML report about the result in `folder`; None if there is no result, or no report
    can be made.

    The report is also kept as a file, because a short run is over before anybody has opened its
    live page. If `folder` is temporary, that file goes to emucoll's state folder.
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
        note(printable(f"WARNING live: The report could not be saved: {error}"))
    return report
