"""Serves a board as a page, on loopback alone and under a secret path, from threads of its own.

The page asks for the state again as soon as it has it, and the server holds each answer back for a
moment. A timer in the page would not do: browsers slow those of hidden tabs down to one a minute,
and the page would miss the report with which it ends.
"""

import hmac
import secrets
import signal
import socketserver
import sys
import threading
import time
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from importlib.resources import files
from typing import Any

import msgspec

from emucoll.harness.report.live.board import Board

REFRESH_S = 0.5
"""The seconds between two states that a page gets."""
HANDOVER_S = 5.0
"""The most seconds that an ending command waits for open pages to fetch the report."""
SILENCE_S = 10.0
"""The seconds after which a client that sends or reads nothing is dropped, and a page that has not
asked counts as closed.
"""
MAX_CLIENTS = 32
"""The most connections that are served at once."""
_CONTENT_SECURITY_POLICY = (
    "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; "
    "img-src data: blob:; connect-src 'self'; frame-ancestors 'none'"
)


class LiveServer(socketserver.ThreadingTCPServer):
    """The server of one command's page."""

    daemon_threads = True
    allow_reuse_address = True

    def __init__(self, board: Board, title: str, port: int) -> None:
        """Start a thread that serves the state on `board` as a web page, on loopback and under a
        secret path. With `port` 0 any free port is taken. Raises OSError.
        """
        super().__init__(("127.0.0.1", port), _RequestHandler)
        self.token = secrets.token_urlsafe(16)
        self.url = f"http://127.0.0.1:{self.server_address[1]}/{self.token}/"
        self.cpu_s = 0.0
        """The CPU seconds that the threads of this server have used."""
        self._board, self._title = board, title
        self.report = b""
        """The HTML report with which the command has ended; empty if there is none."""
        self._ended = threading.Event()
        self._last_poll_by_viewer: dict[str, float] = {}
        """The time of each open page's last request, by the page's random id."""
        self._viewers_changed = threading.Condition()
        self._client_slots = threading.Semaphore(MAX_CLIENTS)
        self._thread_cpu = threading.local()
        # Signals must go to the main thread alone, even while it defers them. A thread inherits its
        # creator's signal mask, so all signals are blocked while this one is started.
        old_mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        poll_s = 0.2  # how often the thread checks for a shutdown
        threading.Thread(target=self.serve_forever, args=[poll_s], name="live", daemon=True).start()
        signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)

    def end(self, report: bytes | None) -> None:
        """Wait until the open browser pages have fetched the final HTML `report`, but at most for
        HANDOVER_S seconds, and stop serving.
        """
        self.report = report or b""
        self._ended.set()
        # A page is removed from `_last_poll_by_viewer` once it has the report. One that has not
        # polled since `cutoff` counts as closed.
        cutoff = time.monotonic() - SILENCE_S
        with self._viewers_changed:
            self._viewers_changed.wait_for(
                lambda: all(polled < cutoff for polled in self._last_poll_by_viewer.values()),
                timeout=HANDOVER_S,
            )
        self.shutdown()
        self.server_close()

    def next_state(self, viewer: str) -> bytes | None:
        """Answer a long poll of the browser page with the id `viewer`: return the command's state
        as JSON, at once for a new page and after REFRESH_S seconds for others. Return None once the
        command has ended.
        """
        with self._viewers_changed:
            is_new = viewer not in self._last_poll_by_viewer
            self._last_poll_by_viewer[viewer] = time.monotonic()
        if self._ended.wait(0 if is_new else REFRESH_S):
            return None
        state = msgspec.structs.asdict(self._board.snapshot())
        return msgspec.json.encode({**state, "title": self._title, "page_cpu_s": self.cpu_s})

    def mark_report_delivered(self, viewer: str) -> None:
        """Record that a page has received the final report, so that `end` need not wait for it."""
        with self._viewers_changed:
            self._last_poll_by_viewer.pop(viewer, None)
            self._viewers_changed.notify()

    def add_thread_cpu_time(self) -> None:
        """Add to `cpu_s` the CPU time that the calling thread has used since its last call."""
        used_s = time.thread_time()
        with self._viewers_changed:  # this lock also guards `cpu_s`
            self.cpu_s += used_s - getattr(self._thread_cpu, "used_s", 0.0)
        self._thread_cpu.used_s = used_s

    service_actions = add_thread_cpu_time  # the accepting thread calls it after each poll

    def verify_request(self, request: Any, client_address: Any) -> bool:
        """Take a slot for a new client, which `finish_request` gives back. Return False, so that
        the client is refused, if none is free.
        """
        return self._client_slots.acquire(blocking=False)

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Serve a client until it leaves, and give back the slot that `verify_request` took."""
        try:
            super().finish_request(request, client_address)
        finally:
            self._client_slots.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Report errors, except those of a client that has disconnected."""
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)


class _RequestHandler(BaseHTTPRequestHandler):
    """One connection of a browser."""

    server: LiveServer
    protocol_version = "HTTP/1.1"
    timeout = SILENCE_S

    def do_GET(self) -> None:
        """Serve the live page at `/TOKEN/`, and its polls at `/TOKEN/state?VIEWER_ID`. A poll gets
        the current state as JSON or, once the command has ended, the final HTML report.
        """
        token, _, rest = self.path.removeprefix("/").partition("/")
        name, _, viewer = rest.partition("?")
        if not hmac.compare_digest(token.encode(), self.server.token.encode()):
            text = b"Use the whole address that emucoll has printed.\n"
            self._answer("text/plain", text, HTTPStatus.FORBIDDEN)
        elif name != "state":
            self._answer("text/html", _live_page_html())
        elif (state := self.server.next_state(viewer)) is not None:
            self._answer("application/json", state)
        else:
            try:
                self._answer("text/html", self.server.report)
            finally:
                self.server.mark_report_delivered(viewer)
        self.server.add_thread_cpu_time()

    def _answer(self, mime_type: str, body: bytes, status: HTTPStatus = HTTPStatus.OK) -> None:
        self.send_response(status)
        self.send_header("Content-Type", f"{mime_type}; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Content-Security-Policy", _CONTENT_SECURITY_POLICY)
        self.send_header("Cache-Control", "no-store")
        self.send_header("Referrer-Policy", "no-referrer")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing, because stderr shows the run's progress."""


def _live_page_html() -> bytes:
    """Return the live page's HTML, with its script and the report's style sheet inlined."""
    package = files("emucoll.harness.report")
    page = (package / "live/live.html").read_bytes()
    page = page.replace(b"/* style.css */", (package / "html/templates/style.css").read_bytes())
    return page.replace(b"/* live.js */", (package / "live/live.js").read_bytes())
