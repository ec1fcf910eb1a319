"""The live page: what it shows in a browser, whom it answers, and how it ends."""

import http.client
import json
import re
import signal
import socket
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from emucoll.faulttolerance.attempt import Attempt
from emucoll.harness.report.live.board import MAX_MOMENTS, Board, posting_to
from emucoll.harness.report.phase_colours import phase_colours
from emucoll.harness.report.progress import Silent
from emucoll.harness.resilience.ft.spec import FtSpec
from emucoll.harness.resilience.ft.tracker import LivePagePublisher
from emucoll.harness.results.vitals import Vitals
from emucoll.harness.runtime.run import run
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.skew import LateRanks
from tests.browser import CHROMIUM, browser
from tests.cli.command import Commands, Running, listeners, send

HANGING = ("-np", 16, "--inject", "rank=7:never-start")


def address_of(running: Running) -> str:
    running.until(lambda: "live page: " in running.err)
    return str(re.findall(r"live page: (\S+)", running.err)[0])


def get(url: str) -> tuple[int, bytes]:
    with closing(http.client.HTTPConnection(urlsplit(url).netloc, timeout=60)) as connection:
        connection.request("GET", urlsplit(url).path)
        answer = connection.getresponse()
        return answer.status, answer.read()


@pytest.mark.full
@pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium")
def test_the_live_page_shows_the_run_and_becomes_its_report(
    emucoll: Commands, state: Path, tmp_path: Path
) -> None:
    command = ("run", "-np", 16, "--formation", "tests.planted.deadlocks:Gated", "--live", "--json")
    gate = tmp_path / "gate"
    with emucoll.start(*command, env={"GATE": str(gate)}) as running, browser(tmp_path) as page:
        url = address_of(running)
        page.resize(390, 800)
        page.open(url)
        for part, text in {
            "legend": "bootstrap.barrier 13",
            "slowest": "rank 7bootstrap.<b>gate",
            "servers": "requests/s",
            "rates": "messages/s",
        }.items():
            page.until(f"document.getElementById('{part}').textContent.includes('{text}')")
        [barrier_colour] = phase_colours(["bootstrap.barrier"]).values()
        legend = page.evaluate("document.getElementById('legend').innerHTML")
        assert re.search(rf'{re.escape(barrier_colour)};?"></i>bootstrap\.barrier', legend)
        # Ranks 6 and 8 wait for rank 7, and are not listed.
        assert page.evaluate("document.getElementById('slowest').rows.length") == 1
        assert page.evaluate("document.documentElement.scrollWidth") <= 390
        gate.touch()
        assert running.end().document["spec"]["out"] is None
        page.until("!!document.querySelector('#chart-heat .main-svg')")
        assert "All 16 ranks" in page.evaluate("document.getElementById('verdict').textContent")
        assert page.errors == []
        assert all(each.startswith(url) for each in page.requests)


@pytest.mark.ci
def test_loopback_a_token_and_a_port_that_is_taken(emucoll: Commands) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as taken,
        emucoll.start("run", *HANGING, "--live-port", taken.getsockname()[1]) as running,
    ):
        url = address_of(running)
        port = urlsplit(url).port or 0
        assert running.err.count("cannot be used") == 1
        assert ("127.0.0.1", port) in listeners(running.process.pid)
        with socket.create_connection(("127.0.0.1", port)):  # and says nothing
            wrong = [f"http://127.0.0.1:{port}/{path}" for path in ("", "state", "x/state")]
            assert [get(each)[0] for each in (url, *wrong)] == [200, 403, 403, 403]
            send(running.process.pid, signal.SIGTERM)
            assert running.end().exit_code == 130


@pytest.mark.ci
@pytest.mark.parametrize(
    ("command", "server"),
    [
        (("sweep", *HANGING), "store"),
        pytest.param(
            ("profile", "-np", "2K,4K", "--target", "4K"), "store", marks=pytest.mark.full
        ),
        (
            ("ft", "run", "--replicas", 2, "--ranks-per-replica", 2, "--steps", 10_000),
            "coordinator",
        ),
    ],
    ids=["sweep", "profile", "ft"],
)
def test_other_commands(
    emucoll: Commands, command: tuple[object, ...], server: str, tmp_path: Path
) -> None:
    def is_whole() -> bool:
        shown = json.loads(get(f"{url}state")[1])
        parts = (shown["bars"], shown["moments"], shown["slowest"], shown["ranks"]["rates"])
        return all(parts) and server in shown["servers"]

    with emucoll.start(*command, "--live", "--out", tmp_path / "out") as running:
        url = address_of(running)
        running.until(is_whole)
        send(running.process.pid, signal.SIGTERM)
        while get(f"{url}state")[1].startswith(b"{"):
            pass
        assert running.end().exit_code == 130


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(
    ("options", "late", "waiting"),
    [
        (
            ("--inject", "rank=7:never-start"),
            [["rank 7", "never-started"]],
            {"bootstrap.get_key": 1, "bootstrap.accept": 1},
        ),
        (
            ("--formation", "nccl-root", "--start-skew", "ranks:3=500s,8=500s"),
            [["rank 3", "start-skew"], ["rank 8", "start-skew"]],
            {"start-skew": 2},
        ),
    ],
    ids=["never-start", "start-skew"],
)
def test_the_slowest_are_the_late_ranks_and_not_their_neighbours(
    emucoll: Commands, options: tuple[str, ...], late: list[list[str]], waiting: dict[str, int]
) -> None:
    """Ranks 7 and 8 are neighbours in different workers."""
    listed: list[list[str]] = []

    def has_settled() -> bool:
        shown = json.loads(get(f"{url}state")[1])
        listed[:] = sorted(member[:2] for member in shown["slowest"])
        # There are rates once a worker has sent its second list.
        is_waiting = shown["moments"] and waiting.items() <= shown["moments"][-1][1].items()
        return bool(is_waiting and shown["ranks"]["rates"] and len(listed) >= len(late))

    with emucoll.start("run", "-np", 16, "--workers", 2, *options, "--live") as running:
        url = address_of(running)
        running.until(has_settled)
        assert listed == late
        send(running.process.pid, signal.SIGTERM)
        while get(f"{url}state")[1].startswith(b"{"):
            pass
        assert running.end().exit_code == 130


@pytest.mark.ci
def test_a_late_start_is_the_slowest_in_virtual_time() -> None:
    spec = Spec(
        nranks=2048,
        world="virtual",
        cluster="h100-roce-98k",
        steps=1,
        start_skew=LateRanks(late_s={7: 5.0}),
    )
    lists = []

    class Watcher(Board):
        def post_vitals(self, process: str, vitals: Vitals) -> None:
            super().post_vitals(process, vitals)
            if vitals.at_s < 5.0:
                lists.append([member[:2] for member in self.snapshot().slowest])

    with posting_to(Watcher()):
        assert run(spec, Silent()).ok
    assert lists and all(listed == [("rank 7", "start-skew")] for listed in lists)


def test_a_lost_replica_is_the_slowest_though_others_have_been_silent_for_longer() -> None:
    board = Board()
    publisher = LivePagePublisher(board, FtSpec(replicas=3, ranks_per_replica=1, steps=5))
    for replica in range(3):
        publisher.set_activity(replica, "in a step", now_s=1.0)
    publisher.set_activity(1, "out", now_s=2.0)
    members = ((0, 0), (1, 0), (2, 0))
    times = dict.fromkeys(("began_s", "asked_s", "viewed_s", "voted_s"), 1.0)
    durations = dict.fromkeys(("reconfigure_s", "heal_s", "reduce_s"), 0.0)
    attempt = Attempt(
        0, 1, members, True, **times, **durations, contributors=3, from_step=0, digest=b""
    )
    publisher.set_activity(2, "in a step", now_s=5.0, attempt=attempt)
    assert [member[:3] for member in board.snapshot().slowest] == [("replica 1", "out", 3.0)]


def test_the_activities_of_replicas_are_shown_as_ranks() -> None:
    board = Board()
    publisher = LivePagePublisher(board, FtSpec(replicas=3, ranks_per_replica=8, steps=5))
    for replica, activity in enumerate(("in a step", "out", "in a step")):
        publisher.set_activity(replica, activity, now_s=1.0)
    assert board.snapshot().moments[-1][1] == {"in a step": 16, "out": 8}


def test_rates_are_summed_and_moments_bounded() -> None:
    board = Board()
    for process, every_s in (("worker 0", 1.0), ("worker 1", 2.0), ("store", 5.0)):
        for count in range(3):
            board.post_vitals(process, Vitals(at_s=count * every_s, totals={"sent": 10 * count}))
    for done in range(1000):
        board.post_phases(None, {"done": done})
    shown = board.snapshot()
    assert (shown.ranks.rates, shown.servers["store"].rates) == ({"sent": 15}, {"sent": 2})
    assert len(shown.moments) <= MAX_MOMENTS and shown.moments[-1][1] == {"done": 999}
