"""What is shown while virtual time goes on."""

import io
import re
from itertools import count
from typing import Any

import pytest

from emucoll import api
from emucoll.harness.report.progress import Progress, last_step
from emucoll.harness.runtime.simulation.progress import SimulatedProgress
from emucoll.harness.runtime.simulation.run import prepare, run_on_cluster
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.spec.profiles.clusters import Setting, find_cluster, sequential_hosts
from emucoll.harness.spec.resolved import Resolved, resolve
from emucoll.harness.spec.run import Spec

N = 400


def case() -> tuple[Resolved, Setting]:
    spec = Spec(nranks=N, world="virtual", cluster="h100-roce-16k", allgather="ring")
    return resolve(spec), find_cluster("h100-roce-16k", N).setting(sequential_hosts(N, 8))


def test_formation_and_rounds_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """By clocks on which a second passes between two looks, and six between two lines."""
    monkeypatch.setattr("emucoll.harness.runtime.simulation.progress.FIRST_UPDATE_EVENTS", 1000)
    seconds, lines_s, stream = count(), count(0, 6), io.StringIO()
    run = VirtualRun(*case())
    SimulatedProgress(run, Progress(True, stream, lambda: next(lines_s)), lambda: next(seconds))
    assert run.run().failure is None
    lines = stream.getvalue().splitlines()
    shares = [int(line.partition("%")[0].split()[-1]) for line in lines if "] forming" in line]
    assert len(shares) > 5 and shares == sorted(shares)
    assert f"{N} ranks: " in lines[0]
    assert "about" in lines[len(lines) // 2]
    assert "] gathering blocks: 100% done" in lines[-1]


def test_an_allgather_by_events_is_reported_by_its_bytes() -> None:
    shares = []

    class Shown(Progress):
        def update(self, counts: object, n: int, stage: str, share: float, left: object) -> None:  # type: ignore[override]
            shares.append((stage, share))

    seconds = count()
    spec = Spec(nranks=64, world="virtual", cluster="ethernet-64", allgather="bruck")
    setting = find_cluster("ethernet-64", 64).setting(sequential_hosts(64, 8))
    run = VirtualRun(resolve(spec), setting)
    SimulatedProgress(run, Shown(), lambda: next(seconds))
    run.loop.looks_at = 100
    assert run.run().failure is None
    gathered = [share for stage, share in shares if stage == "gathering"]
    assert len({share for share in gathered if 0 < share < 1}) > 1
    assert gathered == sorted(gathered)


def test_updates_are_rare_and_change_no_result() -> None:
    """One look in half a second by the clock, however many events there are; the same result."""
    looks = []

    class Shown(Progress):
        def update(self, *args: object, **kwargs: object) -> None:
            looks.append(args)

    resolved, setting = case()
    watched, alone = run_on_cluster(resolved, setting, Shown()), run_on_cluster(resolved, setting)
    assert watched.trace_hash == alone.trace_hash
    assert watched.simulation is not None and watched.simulation.events > 10_000
    assert len(looks) < 10


def wait_at_two_lines(store: Any, rank: int, world_size: int) -> None:
    if rank == 0:
        for _ in range(500):
            store.add("count", 1)
        store.set("go", "1")
    elif rank % 8 == 0:
        store.wait(["go"])  # the first ranks of the hosts
    else:
        store.wait(["go"])  # the others


@pytest.mark.full
def test_a_program_shows_the_lines_at_which_its_ranks_are() -> None:
    options = {"world": "virtual", "cluster": "h100-roce-16k"}
    spec = api.spec(np=1600, program=f"{__name__}:wait_at_two_lines", **options)
    seconds, lines_s, stream = count(), count(0, 6), io.StringIO()
    run = VirtualRun(*prepare(spec))
    SimulatedProgress(run, Progress(True, stream, lambda: next(lines_s)), lambda: next(seconds))
    run.loop.looks_at = 200
    assert run.run().failure is None
    leaders = wait_at_two_lines.__code__.co_firstlineno + 6
    places = rf"1,600 ranks: 87% at \S+:{leaders + 2}, 12% at \S+:{leaders}; [\d,]+ requests so far"
    assert re.search(places, stream.getvalue())
    assert "% done" not in stream.getvalue()  # nobody knows how long a program is


def test_the_progress_of_another_process_is_read_from_its_log() -> None:
    stream, lines_s = io.StringIO(), count(0, 6)
    progress = Progress(True, stream, lambda: next(lines_s))
    assert last_step(stream.getvalue()) is None
    progress.activity("running the script", "rank 0 at train.py:7")
    assert last_step(stream.getvalue()) == ("rank 0 at train.py:7", 0.0)
    detail = "simulating 98,304 ranks: 70% at a (copy).py:3, 30% done"
    progress.step("profile", 0.1, "simulating 8 ranks", None)
    progress.step("profile", 0.62, detail, None)
    progress.note("a warning")
    assert last_step(stream.getvalue()) == (detail, 0.62)
