"""What is shown while virtual time goes on."""

import io
from itertools import count

import pytest

from emucoll.harness.report.progress import Progress
from emucoll.harness.runtime.simulation.progress import SimulatedProgress
from emucoll.harness.runtime.simulation.run import run_on_cluster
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
    assert run.run().trouble is None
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
    assert run.run().trouble is None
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
