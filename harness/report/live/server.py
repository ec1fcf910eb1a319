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
_POLICY = (
    "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; "
    "img-src data: blob:; connect-src 'self'; frame-ancestors 'none'"
)


class LiveServer(socketserver.ThreadingTCPServer):
    """The server of one command's page."""

    daemon_threads = True
    allow_reuse_address = True

    def __init__(self, board: Board, title: str, port: int) -> None:
        """Serve at `port`, or at any free one for 0. Raises OSError."""
        super().__init__(("127.0.0.1", port), _Request)
        self.token = secrets.token_urlsafe(16)
        self.url = f"http://127.0.0.1:{self.server_address[1]}/{self.token}/"
        self.cpu_s = 0.0
        """The CPU seconds that the threads of this server have used."""
        self._board, self._title = board, title
        self.report = b""
        """The HTML report with which the command has ended; empty if there is none."""
        self._ended = threading.Event()
        self._viewers: dict[str, float] = {}
        """The time of each open page's last request, by the page's random id."""
        self._viewers_changed = threading.Condition()
        self._free_clients = threading.Semaphore(MAX_CLIENTS)
        self._counted = threading.local()
        # Threads inherit the mask: signals must reach the main thread, also while it defers them.
        before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        threading.Thread(target=self.serve_forever, args=(0.2,), name="live", daemon=True).start()
        signal.pthread_sigmask(signal.SIG_SETMASK, before)

    def end(self, report: bytes | None) -> None:
        """Hand the report to the pages that are open, and stop serving."""
        self.report = report or b""
        self._ended.set()
        # A page leaves `_viewers` once it has the report. One that is silent counts as closed.
        silent_since = time.monotonic() - SILENCE_S
        with self._viewers_changed:
            self._viewers_changed.wait_for(
                lambda: all(polled < silent_since for polled in self._viewers.values()), HANDOVER_S
            )
        self.shutdown()
        self.server_close()

    def next_state(self, viewer: str) -> bytes | None:
        """Return the state as JSON, at once for a new page and after REFRESH_S for others; None
        once the command has ended.
        """
        with self._viewers_changed:
            is_new = viewer not in self._viewers
            self._viewers[viewer] = time.monotonic()
        if self._ended.wait(0 if is_new else REFRESH_S):
            return None
        state = msgspec.structs.asdict(self._board.snapshot())
        return msgspec.json.encode({**state, "title": self._title, "page_cpu_s": self.cpu_s})

    def forget(self, viewer: str) -> None:
        """Record that a page has received the final report, so that `end` need not wait for it."""
        with self._viewers_changed:
            self._viewers.pop(viewer, None)
            self._viewers_changed.notify()

    def count_cpu(self) -> None:
        """Add to `cpu_s` the CPU time that the calling thread has used since its last call."""
        used_s = time.thread_time()
        with self._viewers_changed:
            self.cpu_s += used_s - getattr(self._counted, "used_s", 0.0)
        self._counted.used_s = used_s

    service_actions = count_cpu  # the accepting thread calls it after each poll

    def verify_request(self, request: Any, client_address: Any) -> bool:
        """Return whether there is room for another client."""
        return self._free_clients.acquire(blocking=False)

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Serve a client until it leaves."""
        try:
            super().finish_request(request, client_address)
        finally:
            self._free_clients.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Report errors, except those of a client that has disconnected."""
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)


class _Request(BaseHTTPRequestHandler):
    """One connection of a browser."""

    server: LiveServer
    protocol_version = "HTTP/1.1"
    timeout = SILENCE_S

    def do_GET(self) -> None:
        """Answer with the page, its next state, or at the end with the report in place of that."""
        token, _, rest = self.path.removeprefix("/").partition("/")
        name, _, viewer = rest.partition("?")
        if not hmac.compare_digest(token.encode(), self.server.token.encode()):
            text = b"Use the whole address that emucoll has printed.\n"
            self._answer("text/plain", text, HTTPStatus.FORBIDDEN)
        elif name != "state":
            self._answer("text/html", _page())
        elif (state := self.server.next_state(viewer)) is not None:
            self._answer("application/json", state)
        else:
            try:
                self._answer("text/html", self.server.report)
            finally:
                self.server.forget(viewer)
        self.server.count_cpu()

    def _answer(self, mime_type: str, body: bytes, status: HTTPStatus = HTTPStatus.OK) -> None:
        self.send_response(status)
        self.send_header("Content-Type", f"{mime_type}; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Content-Security-Policy", _POLICY)
        self.send_header("Cache-Control", "no-store")
        self.send_header("Referrer-Policy", "no-referrer")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing, because stderr shows the run's progress."""


def _page() -> bytes:
    """Return the live page's HTML, with its script and the report's style sheet inlined."""
    package = files("emucoll.harness.report")
    page = (package / "live/live.html").read_bytes()
    page = page.replace(b"/* style.css */", (package / "html/templates/style.css").read_bytes())
    return page.replace(b"/* live.js */", (package / "live/live.js").read_bytes())
