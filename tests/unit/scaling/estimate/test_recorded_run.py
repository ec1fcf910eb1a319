"""An ordinary run gives its critical path by line, and recording changes none of its times."""

from collections import Counter
from pathlib import Path

import numpy as np
import pytest

from emucoll.collectives.script import Script
from emucoll.harness.scaling.estimate.child.process import run_trial
from emucoll.harness.scaling.estimate.recording.causes import CauseTime
from emucoll.harness.scaling.estimate.recording.users_lines import location_of
from emucoll.harness.scaling.estimate.trial import Request, Trial
from emucoll.harness.scaling.profile.causes.measure.small_jobs import SmallJobs
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.sim.script_path import ScriptTimes, _walk_back
from tests.one_fork import run_options
from tests.unit.scaling.profile.small_profiles import source_at

CAUSES, FORMATIONS = "tests.planted.causes", "tests.planted.bottlenecks"
ALLGATHERS, CLUSTER = "tests.planted.slow_allgathers", "h100-roce-98k"


def record(n: int, cluster: str = CLUSTER, **code: object) -> Trial:
    """Return a run in which computation takes no time."""
    spec = ProfileSpec(n=(n,), target=n, cluster=cluster, **code)  # type: ignore[arg-type]
    jobs = SmallJobs(spec, find_cluster(cluster, n), lambda _: None)
    jobs.run_all(budget_s=600)
    return jobs.runs[-1]


def plain_s(n: int, **code: str) -> float | None:
    return run_options(np=n, world="virtual", cluster=CLUSTER, **code).total_s


def source_of(time: CauseTime) -> str:
    return source_at(location_of(time.cause.site.line))


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    "code",
    [
        {"program": f"{CAUSES}:chain"},
        {"program": f"{CAUSES}:spin_lock"},
        {"program": f"{CAUSES}:timeout"},
        {"program": f"{CAUSES}:slow_server"},
        {"program": f"{CAUSES}:joined_thread"},
        {"program": "tests.planted.programs:large_values"},
        {"formation": "examples.tree:Tree", "allgather": "none"},
        {"allgather": f"{ALLGATHERS}:one_root"},
    ],
    ids=lambda code: next(iter(code.values())).rpartition(":")[2],
)
def test_the_lines_add_up_to_the_plain_simulation(code: dict[str, str]) -> None:
    on_lines_s = sum(time.seconds for time in record(12, **code).causes)
    assert on_lines_s == pytest.approx(plain_s(12, **code), abs=20e-6)


@pytest.mark.parametrize(
    ("name", "seconds"),
    [
        ("spin_lock", 32 * 0.03),  # the holders of the lock, and not those who wait for it
        ("timeout", 20),
        ("background_thread", 30),  # a thread that nobody joins is not on the path
        ("two_sleepers", 0.001 * 32),
        ("slow_server", 0.003 * 31),
    ],
)
def test_the_line_that_others_wait_for_gets_its_time(name: str, seconds: float) -> None:
    longest = record(32, program=f"{CAUSES}:{name}").causes[0]
    assert source_of(longest).endswith(f"# {name}")
    assert longest.seconds == pytest.approx(seconds, rel=0.04)


def test_a_chain_is_told_from_a_single_wait() -> None:
    wait, chain, *_ = record(128, program=f"{CAUSES}:host_chain").causes
    assert (wait.ranks, wait.seconds) == (1, pytest.approx(1))
    assert (chain.ranks, chain.seconds) == (16, pytest.approx(16 * 0.01))
    assert chain.is_chain(128) and not wait.is_chain(128)


def test_the_sleep_of_a_formation_has_its_line() -> None:
    longest = record(32, formation=f"{FORMATIONS}:SlowRank", allgather="none").causes[0]
    assert "sleep(SLOW_S" in source_of(longest) and longest.kind == "sleep"


def test_the_wait_for_a_shared_link_is_time_for_bytes_and_no_latency() -> None:
    seconds = []
    for change in ("", "+link_bandwidth=none"):
        options = {"allgather": "tests.planted.copying:bruck", "record_bytes": 1 << 17}
        by_kind = Counter[str]()
        for time in record(16, f"{CLUSTER}{change}", **options).causes:
            for part in time.parts:
                by_kind[part.kind] += part.seconds  # type: ignore[assignment]
        seconds.append(by_kind)
    shared, separate = seconds
    added_s = shared.total() - separate.total()
    assert added_s > 0 and shared["bytes"] - separate["bytes"] >= 0.9 * added_s


@pytest.mark.full
def test_an_allgather_that_is_computed_from_its_messages_has_its_lines() -> None:
    n, allgather = 1024, f"{ALLGATHERS}:one_root"
    spec = ProfileSpec(n=(8,), target=n, allgather=allgather)
    seen = run_trial(spec.question(), Request(n=n, max_cpu_s=120))
    assert seen.messages == 2 * (n - 1)
    assert seen.reached_s == pytest.approx(plain_s(n, allgather=allgather), rel=0.02)
    [sending] = [time for time in seen.causes if source_of(time).endswith("# one_root")]
    assert (sending.kind, sending.only_rank) == ("bytes", 0)
    operations = {time.cause.site.operation for time in seen.causes}
    assert {"form", "look_up"} <= operations


def test_the_path_through_messages_ends_in_the_rank_that_ends_last() -> None:
    """Rank 1 waits until second 5 for rank 0. Rank 2 has a later entry, but is done sooner."""
    script = Script(4)
    script.extend([0, 1, 0, 1, 0, 3, 2, 0, 1, 0], [], [0, ~0, 1, ~1])
    script.labels = ["late send", "late receive", "early send", "early receive"]
    done_s, arrivals_s = np.array([4.0, 6.0, 1.0, 2.0]), np.array([5.0, 1.5])
    times = ScriptTimes(script, np.zeros(4), done_s, arrivals_s, np.array([4.0, 6.0, 2.0, 1.0]))
    visited = dict.fromkeys((step.rank, step.position) for step in _walk_back(times))
    assert list(visited) == [(1, 1), (0, 0), (0, -1)]


@pytest.mark.full
@pytest.mark.parametrize(("rounds", "ending"), [(2, "finished"), (3, "failed")])
def test_a_sampled_run_is_repeated_with_globals_for_each_rank(
    rounds: int, ending: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A process for each rank would count its own rounds."""
    (tmp_path / "rounds.py").write_text(f"""\
class Rounds:
    done = 0

def main(store, rank, n):
    for _ in range({rounds}):
        Rounds.done += 1
        store.add("arrived", 1)
        assert Rounds.done <= 2
""")
    monkeypatch.chdir(tmp_path)
    spec = ProfileSpec(n=(4,), target=4, program="rounds:main")
    assert run_trial(spec.question(), Request(n=4, max_cpu_s=60.0)).ending == ending
