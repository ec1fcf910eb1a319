"""A run's trace in Perfetto's own UI, served on loopback to a headless Chromium."""

import json
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest

from emucoll.harness.results.saved_run import load_recorded
from tests import browser
from tests.cli.command import Commands
from tests.interop.fetch import FetchError, fetch_perfetto_ui

pytestmark = [
    pytest.mark.ci,
    pytest.mark.skipif(browser.CHROMIUM is None, reason="Chromium is not installed"),
]
QUERY = """
(async () => {
  const result = await app.trace.engine.query(%s);
  const rows = [];
  for (const row = result.iter({name: "str", value: 0}); row.valid(); row.next()) {
    rows.push([row.name, row.value]);
  }
  return rows;
})()
"""
"""Asks the trace processor of the page: a name and a number a row."""


class Server(SimpleHTTPRequestHandler):
    """Perfetto's UI, and a trace as /trace."""

    def __init__(self, *args: Any, trace: Path, **more: Any) -> None:
        self._trace = trace
        super().__init__(*args, **more)

    def translate_path(self, path: str) -> str:
        return str(self._trace) if path == "/trace" else super().translate_path(path)

    def log_message(self, *args: object) -> None:
        """Nobody reads it."""


@contextmanager
def served(ui: Path, trace: Path) -> Iterator[str]:
    """Where it is."""
    handler = partial(Server, trace=trace, directory=str(ui))
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        thread = Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


@pytest.mark.full
def test_a_trace_opens_in_perfettos_ui(tmp_path: Path) -> None:
    try:
        ui = fetch_perfetto_ui()
    except FetchError as error:
        pytest.skip(str(error))
    emucoll, out, trace = Commands(tmp_path), tmp_path / "out", tmp_path / "trace.pftrace"
    ran = emucoll("run", "-np", 24, "--plan", "nccl-2.22.3", "--out", out, "--json")
    assert ran.document["ok"]
    ranks = ("--ranks", "0-3,23")
    exported = emucoll("export", "--perfetto", trace, "--from", out, *ranks, "--json").document
    recording = load_recorded(str(out)).recording
    spans = Counter(
        recording.names[phase]
        for rank, phase in zip(recording.rank.tolist(), recording.phase.tolist(), strict=True)
        if rank in (0, 1, 2, 3, 23)
    )
    with served(ui, trace) as address, browser.browser(tmp_path) as page:
        page.resize(1600, 1000)
        page.open(f"{address}/#!/?url={address}/trace")
        page.until("window.app?.trace !== undefined && document.body.innerText.includes('host 2')")

        def asked(query: str) -> dict[str, float]:
            return dict(page.evaluate(QUERY % json.dumps(query)))

        complaints = "select name, value from stats where severity != 'info' and value > 0"
        assert asked(complaints) == {}
        slices = asked(
            "select slice.name as name, count(*) as value from slice "
            "join thread_track on slice.track_id = thread_track.id group by 1"
        )
        assert slices == spans
        counters = asked("select name, count(*) as value from counter_track group by 1")
        told = Counter(name for names in exported["counters"].values() for name in names)
        assert counters == told
        page.evaluate("app.trace.workspace.flatTracks.forEach((each) => each.expand())")
        page.evaluate("app.raf.scheduleFullRedraw()")  # else drawn with the UI's next event, if any
        page.until("document.body.innerText.includes('rank 23')")
        assert page.evaluate("document.querySelectorAll('.pf-modal-dialog').length") == 0
        page.screenshot(tmp_path / "perfetto.png")
