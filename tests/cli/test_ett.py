"""`emucoll ett`: what it prints, its document, its picture, and what it refuses."""

import json
import math
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from emucoll.harness.cli.ett import ett, make_ett_spec
from emucoll.harness.report.text import render_full
from emucoll.harness.resilience.ett import start_up
from emucoll.harness.resilience.ett import training_time as engine
from emucoll.harness.resilience.ett.report import build_report
from emucoll.harness.resilience.ett.schema import EttPoint, EttResult
from emucoll.harness.resilience.ett.spec import MAX_SIZES
from emucoll.harness.resilience.ett.training_time import calculate_curves, calculate_ett
from emucoll.harness.results.codec import decode, to_json
from emucoll.harness.scaling.project import projection
from emucoll.harness.scaling.project.spec import ProjectSpec
from tests.cli.command import CHECKOUT, Commands
from tests.cli.in_process import in_process, refusal

POINT = {
    *("n", "plan", "isolation", "ett", "low", "high", "first_order", "checkpoint_interval_s"),
    "parts",
}
"""CONTRACT.md, emucoll.ett/1."""
OWN_PLAN = """
from dataclasses import replace
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.plans import PLANS

class Mine(TcpStoreRing):
    name = "mine"

PLAN = replace(PLANS["ncclx"], name="mine", formation=Mine())
"""
"""As ncclx, but that nobody has checked the model of its formation."""
LLAMA = ("-n", 16384, "--failures-per-1000-node-days", 3.79)
LLAMA_10S = (*LLAMA, "--checkpoint-write", "10s", "--restart", "10min")


def asked(*flags: object) -> EttResult:
    """The result, by the command's own parser, in this process."""
    options = ett.make_context("ett", [*map(str, flags)]).params
    del options["as_json"], options["verbose"]
    return calculate_ett(make_ett_spec(options))


def the_point(*flags: object) -> EttPoint:
    (point,) = asked(*flags).points
    return point


# -- by the real command


def test_the_json_has_the_keys_of_the_contract() -> None:
    document = in_process("ett", *LLAMA_10S, "--json").document
    assert document["schema"] == "emucoll.ett/1"
    assert document["kind"] == "projected"
    assert document["seed"] == document["spec"]["seed"] == 1
    assert document["environment"]["cores"] > 0
    (point,) = document["points"]
    assert point.keys() >= POINT
    assert round(point["first_order"], 3) == 0.906
    assert point["ett"] == pytest.approx(0.906, abs=0.002)
    assert point["low"] < point["ett"] < point["high"]
    assert sum(point["parts"].values()) == pytest.approx(1.0)
    assert point["parts"]["productive"] == point["ett"]
    assert point["monte_carlo"]["ett"] == pytest.approx(point["ett"], rel=0.01)
    assert {each["change"] for each in point["worth"]} >= {"write-half", "restart-none"}


def test_a_pipe_gets_the_table_of_the_estimate() -> None:
    ended = in_process("ett", *LLAMA_10S)
    text = ended.out.decode()
    assert (ended.exit_code, ended.err) == (0, "")
    assert max(map(len, text.splitlines())) <= 100
    (data,) = [line.split() for line in text.splitlines() if not line.startswith("#")]
    assert data[:4] == ["16384", "2048", "-", "-"]
    assert data[6] == "0.9079"
    assert data[9] == "0.9057"
    assert "GPU-hours saved" in text


def test_out_saves_the_result(tmp_path: Path) -> None:
    out = tmp_path / "kept"
    ended = in_process("ett", *LLAMA_10S, "--isolation", 4, "--out", out, "--json")
    assert (out / "result.json").read_bytes() == ended.out
    page = (out / "ett.html").read_text()
    assert page.count("<html") == page.count("</html>") == 1
    # plotly is in it, and nothing is fetched
    assert len(page) > 10**6
    assert re.findall(r"""<(?:script|link|img)[^>]+(?:src|href)=["']?http""", page) == []
    for name in ("isolation, 4 replicas", "no isolation", "as specified"):
        assert name in page


@pytest.mark.parametrize(
    ("flags", "what"),
    [
        ((*LLAMA, "--json", "--isolation", 1), "--isolation is 1: expected at least 2"),
        (("-n", "x", "--json"), "'x': expected whole numbers"),
    ],
)
def test_a_usage_error_prints_a_json_document(flags: tuple[object, ...], what: str) -> None:
    ended = in_process("ett", *flags)
    assert ended.exit_code == 2
    assert ended.document["schema"] == "emucoll.ett/1"
    assert ended.document["points"] == []
    assert what in ended.error["what"]


@pytest.mark.full
def test_the_start_up_time_of_a_plan_is_projected(emucoll: Commands) -> None:
    few = ("-n", 64, "--failures-per-1000-node-days", 3.79, "--monte-carlo", 0, "--json")
    flags = "--plan", "ncclx,nccl-2.22.3", "--cluster", "ethernet-64+store_read=none"
    ended = emucoll("ett", *few, *flags)
    projected = emucoll("project", *flags, "-np", 64, "--draws", 0, "--json").document
    inits = [point["init_s"] for point in ended.document["points"]]
    assert inits == [plan["total_s"] for plan in projected["plans"]]
    # Among so few ranks, ncclx loses more in the steps within a host than it gains elsewhere.
    local_s = [
        sum(
            phase["seconds"] for phase in plan["phases"] if phase["name"] in ("topo", "connections")
        )
        for plan in projected["plans"]
    ]
    assert 0 < inits[0] - local_s[0] < inits[1] - local_s[1]


def test_an_unvalidated_plan_is_undecided(emucoll: Commands, tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(OWN_PLAN)
    flags = ("--plan", "mine:PLAN", "--cluster", "ethernet-64")
    ended = emucoll("ett", "-n", 64, *flags, "--json", cwd=tmp_path)
    assert (ended.exit_code, ended.document["ok"]) == (4, False)
    assert "was never checked against a run" in ended.document["error"]["what"]


@pytest.mark.full
def test_profiles_are_found_where_the_packages_are_installed(tmp_path: Path) -> None:
    """Not by way of the checkout: here they are copied as a wheel holds them, in whole folders."""
    installed, elsewhere = tmp_path / "installed", tmp_path / "elsewhere"
    leave = shutil.ignore_patterns("__pycache__")
    shutil.copytree(CHECKOUT / "emucoll", installed / "emucoll", ignore=leave)
    elsewhere.mkdir()
    code = (
        "from emucoll import profiles;"
        "from emucoll.harness.resilience.ett.job_profile import load_profile;"
        "print(profiles.__file__, load_profile('h100-98k').text)"
    )
    environment = {**os.environ, "PYTHONPATH": str(installed)}
    done = subprocess.run(
        [sys.executable, "-c", code],
        cwd=elsewhere,
        env=environment,
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith(str(installed))


# -- in this process


@pytest.mark.ci
def test_the_paper_and_its_profile() -> None:
    alone = the_point("--profile", "ft-hsdp-98k")
    isolated = the_point("--profile", "ft-hsdp-98k", "--isolation", 12)
    assert alone.first_order == pytest.approx(8 / 18, rel=1e-12)
    assert isolated.first_order == pytest.approx(173 / 216, rel=1e-12)
    assert (round(alone.ett, 3), round(isolated.ett, 3)) == (0.574, 0.834)
    assert isolated.without_isolation is not None
    assert isolated.without_isolation.ett == alone.ett


@pytest.mark.ci
def test_the_talk_with_the_inputs_that_it_needs() -> None:
    needs = ("--profile", "ft-hsdp-98k", "--restart", "9min", "--stall", "68.7s")
    assert the_point(*needs).first_order == pytest.approx(0.5, rel=1e-12)
    assert the_point(*needs, "--isolation", 12).first_order == pytest.approx(0.9, abs=1e-4)


@pytest.mark.parametrize(
    ("write", "rate", "first_order", "young_min"),
    [("5min", 6.5, 0.740, 38.4), ("10s", 6.5, 0.921, 7.0), ("5min", 1.0, 0.898, 98)],
)
def test_kokolis_by_flags(write: str, rate: float, first_order: float, young_min: float) -> None:
    flags = ("-n", 12000, "--failures-per-1000-node-days", rate, "--restart", "5min")
    point = the_point(*flags, "--checkpoint-write", write)
    assert round(point.first_order, 3) == first_order
    assert point.intervals.young_s is not None
    young_s = point.intervals.young_s - point.checkpoint_write_s
    assert young_s / 60 == pytest.approx(young_min, rel=0.007)
    given = the_point(*flags, "--checkpoint-write", write, "--checkpoint-interval", young_s)
    assert round(given.first_order, 3) == first_order
    assert given.ett <= point.ett


def test_a_table_row_of_aupy_et_al_by_flags() -> None:
    rate = 86_400 / 60_150 * 1000
    flags = ("-n", 8, "--failures-per-1000-node-days", rate, "--detection", "1min")
    point = the_point(*flags, "--restart", "10min", "--checkpoint-write", "10min")
    intervals = point.intervals
    assert round(point.ett, 3) == 0.856
    assert [round(each or 0) for each in (intervals.young_s, intervals.daly_s)] == [9096, 9142]
    assert [round(each or 0) for each in (intervals.refined_s, intervals.best_s)] == [8449, 8701]
    assert point.checkpoint_interval_s == pytest.approx((intervals.best_s or 0) - 600)


def test_what_is_not_given_is_nothing() -> None:
    result = asked("-n", "8,100000")
    assert [point.ett for point in result.points] == [1.0, 1.0]
    assert [each.code for each in result.warnings] == ["no-failures"]
    assert result.points[0].mtbf_s is None
    assert result.points[0].checkpoint_interval_s is None
    assert json.loads(to_json(result))["points"][0]["parts"]["productive"] == 1.0
    lost = the_point(*LLAMA, "--restart", "10min")
    assert (lost.parts.checkpoint, lost.parts.rework, lost.parts.init) == (0, 0, 0)


@pytest.mark.ci
def test_size_and_bandwidth_give_the_write_time() -> None:
    size = (*LLAMA, "--checkpoint-size", "4860GB", "--storage-bandwidth", "2TB/s")
    assert the_point(*size).checkpoint_write_s == pytest.approx(2.43)
    faster = the_point("--profile", "llama3-16k", "--storage-bandwidth", "7TB/s")
    assert faster.checkpoint_write_s == pytest.approx(0.694, abs=1e-3)
    assert the_point("--profile", "llama3-16k", "--checkpoint-write", 10).checkpoint_write_s == 10


@pytest.mark.full
def test_what_changes_are_worth() -> None:
    flags = ("--profile", "h100-98k", "--job-length", "240h")
    point = the_point(*flags)
    worth = {each.change: each for each in point.worth}
    hours = 98304 * 240
    for change, name, value in (
        ("init-half", "--init", "132.5s"),
        ("init-none", "--init", 0),
        ("write-half", "--checkpoint-write", "6s"),
        ("isolation", "--isolation", 12),
    ):
        changed = the_point(*flags, name, value)
        assert worth[change].ett == pytest.approx(changed.ett, rel=1e-12)
        # the same work in less time
        saved = hours * (1 - point.ett / changed.ett)
        assert worth[change].gpu_hours_saved == pytest.approx(saved)
        assert saved > 0
    assert [each.gpu_hours_saved for each in point.worth] == sorted(
        (each.gpu_hours_saved for each in point.worth), reverse=True
    )
    isolated = the_point(*flags, "--isolation", 12)
    back = {each.change: each for each in isolated.worth}["no-isolation"]
    assert back.gpu_hours_saved < 0
    assert back.ett == pytest.approx(point.ett)
    assert {"stall-half", "stall-none"} <= {each.change for each in isolated.worth}


def test_what_leaves_a_job_without_progress_saves_nothing() -> None:
    """A restart of 1,000 h or 500 h, and a failure every 3 h."""
    result = asked(*LLAMA, "--restart", "1000h")
    worth = {each.change: each.gpu_hours_saved for each in result.points[0].worth}
    assert (worth["restart-half"], worth["isolation"]) == (0, 0)
    assert worth["restart-none"] == pytest.approx(16384 * 720)
    assert "monte-carlo" not in {each.code for each in result.warnings}


def test_what_would_end_all_progress_costs_more_than_anything() -> None:
    """12 replicas live with a restart of 150 min; one job would never get through it."""
    (point,) = asked(
        *("--profile", "ft-hsdp-98k", "--isolation", "12", "--restart", "150min")
    ).points
    worst = point.worth[-1]
    assert worst.change == "no-isolation"
    assert worst.ett < 1e-3 < 0.1 < point.ett
    assert worst.gpu_hours_saved < -1e9


def test_an_interval_that_is_not_the_best_is_said_to_be_worth_something() -> None:
    point = the_point(*LLAMA_10S, "--checkpoint-interval", "1h")
    worth = {each.change: each for each in point.worth}
    assert point.checkpoint_interval_s == 3600
    assert worth["interval-best"].ett == the_point(*LLAMA_10S).ett > point.ett
    auto = the_point(*LLAMA_10S, "--checkpoint-interval", "auto")
    assert auto.ett == the_point(*LLAMA_10S).ett


@pytest.mark.ci
def test_ranges_of_a_profile_widen_the_interval() -> None:
    ranged = the_point("--profile", "h100-98k")
    given = ("--failures-per-1000-node-days", 6.5, "--checkpoint-write", "12s")
    fixed = the_point("-n", 98304, *given, "--detection", 60, "--restart", 275, "--init", 265)
    assert fixed.ett == pytest.approx(ranged.ett, rel=1e-12)
    assert ranged.high - ranged.low > 5 * (fixed.high - fixed.low) > 0


@pytest.mark.ci
def test_causes_are_sampled_from_the_counts() -> None:
    result = asked("--profile", "llama3-16k", "--monte-carlo", 41_900)
    simulated = result.points[0].monte_carlo
    assert simulated is not None
    assert sum(simulated.causes.values()) == simulated.failures == 41_900
    assert simulated.causes["faulty GPU"] == pytest.approx(14_800, rel=0.05)
    assert list(simulated.causes) == list(result.causes)
    assert asked("--profile", "llama3-16k", "--monte-carlo", 0).points[0].monte_carlo is None


@pytest.mark.full
def test_a_seed_gives_the_same_again_and_a_size_does_not_hang_on_others() -> None:
    flags = ("--profile", "h100-98k", "-n")
    alone, both = asked(*flags, 98304), asked(*flags, "8192,98304")
    assert alone.points[0] == both.points[1]
    other = asked(*flags, 98304, "--seed", 2).points[0]
    assert other.ett == alone.points[0].ett
    assert other.low != alone.points[0].low


@pytest.mark.full
def test_warnings() -> None:
    result = asked("--profile", "h100-98k", "-n", "1024,98304")
    texts = {each.code: each.text for each in result.warnings}
    assert "At 98,304 GPUs, the time lost to one failure exceeds 30%" in texts["first-order"]
    assert "a job of 98,304 GPUs. At 1,024 GPUs" in texts["other-size"]
    assert texts["other-size"].endswith("includes the initialization time.")
    projected = ("--plan", "ncclx", "--cluster", "h100-roce-16k")
    result = asked("--profile", "h100-98k", "-n", 256, "--monte-carlo", 0, *projected)
    texts = {each.code: each.text for each in result.warnings}
    assert "initialization" not in texts["other-size"]
    assert "checked against runs of at most 128 ranks" in texts["extrapolated"]
    assert "assumed" in texts
    assert asked(*LLAMA_10S).warnings == []


def test_the_verdict_says_which_inputs_are_assumed() -> None:
    result = asked("--profile", "h100-98k", "--monte-carlo", 0)
    assert "recovery.restart" in result.assumed
    assert "recovery.init" not in result.assumed
    verdict = {statement.label: statement.text for statement in build_report(result).verdict}
    assert "to restart (assumed in profile h100-98k)" in verdict["restart"]
    assert "to initialize (profile h100-98k)" in verdict["restart"]
    gains = {gain.change: gain.text for gain in result.points[0].worth}
    assert verdict["advice"].startswith(gains["restart-half"])


def test_many_sizes_leave_their_parts_to_the_json() -> None:
    sizes = ",".join(str(1024 * size) for size in range(1, 21))
    result = asked("-n", sizes, *LLAMA_10S[2:], "--monte-carlo", 0)
    text = render_full(build_report(result))
    assert text.count("The effect of each change") == 12
    assert "--json has these numbers for 8 more jobs." in text
    etts = [point.ett for point in result.points]
    assert etts == sorted(etts, reverse=True)


@pytest.mark.ci
def test_the_curves_pass_through_the_points() -> None:
    flags = ("--profile", "h100-98k", "-n", "12,16384", "--isolation", "12")
    result = asked(*flags)
    spec = result.spec
    assert spec is not None
    isolated, alone = calculate_curves(spec)
    for point in result.points:
        assert point.without_isolation is not None
        assert isolated.ett[isolated.n.index(point.n)] == point.ett
        assert alone.ett[alone.n.index(point.n)] == point.without_isolation.ett
    assert isolated.n[-1] == 32768


@pytest.mark.ci
def test_it_comes_back_from_json_as_it_was() -> None:
    result = asked("--profile", "h100-98k", "--isolation", 12, "--seed", 3)
    assert decode(to_json(result), EttResult) == result


@pytest.mark.ci
def test_sizes_of_all_kinds_are_numbers() -> None:
    always = ("--restart", "1h", "--detection", "5s", "--monte-carlo", 10)
    for rate in (0, 1e-9, 1e9):
        flags = ("--failures-per-1000-node-days", rate, *always)
        for more in ((), ("--isolation", 2, "--stall", "1min"), ("--checkpoint-interval", "1ns")):
            result = asked("-n", "2,2147483647", *flags, "--checkpoint-write", "1min", *more)
            document = json.loads(to_json(result), parse_constant=pytest.fail)
            for point in document["points"]:
                assert 0 <= point["low"] <= point["ett"] <= point["high"] <= 1
                assert sum(point["parts"].values()) == pytest.approx(1)
            assert render_full(build_report(result)).endswith("\n")


def test_a_burst_that_has_to_drain_keeps_checkpoints_apart(tmp_path: Path) -> None:
    source = 'source = "a paper"'
    (tmp_path / "burst.toml").write_text(f"""
        text = "storage that takes 2 TB at once, and then 10 GB/s"
        n = {{ value = 98304, {source} }}
        [failures]
        per_1000_node_days = {{ value = 6.5, {source} }}
        [checkpoint]
        size = {{ value = "2TB", {source} }}
        [storage]
        sustained = {{ value = "10GB", {source} }}
        peak = {{ value = "1TB", {source} }}
        burst = {{ value = "2TB", {source} }}
    """)
    point = the_point("--profile", tmp_path / "burst.toml")
    assert point.checkpoint_write_s == 2.0
    assert (point.intervals.best_s or 0) < 100  # two minutes too early for the storage
    assert point.checkpoint_interval_s == pytest.approx(200 - 2)


@pytest.mark.ci
def test_what_a_plan_takes_comes_from_one_place(monkeypatch: pytest.MonkeyPatch) -> None:
    """A stand-in for the projection: a millisecond a rank, or two."""
    asked_for = []

    def simulate(spec: ProjectSpec) -> SimpleNamespace:
        (plan,), (n,) = spec.plan, spec.n
        asked_for.append((plan, spec.cluster, n))
        return SimpleNamespace(total_s=n * (1e-3 if plan == "quick" else 2e-3))

    monkeypatch.setattr(projection, "simulate_start_up", simulate)
    monkeypatch.setattr(engine, "_projection_warnings", lambda *_: [])
    start_up._cached_projection.cache_clear()
    flags = ("-n", "8192,98304", "--failures-per-1000-node-days", 6.5, "--isolation", 12)
    result = asked(*flags, "--plan", "quick,slow", "--cluster", "large")
    rows = [(point.n, point.plan, point.init_s) for point in result.points]
    assert rows == [
        *((8192, "quick", 8.192), (8192, "slow", 16.384)),
        *((98304, "quick", 98.304), (98304, "slow", 196.608)),
    ]
    # A replica initializes alone, and every projection is made once.
    assert ("slow", "large", 98304 // 12) in asked_for
    assert len(asked_for) == len(set(asked_for))
    quick, slow = result.points[2:]
    assert quick.ett > slow.ett
    given = the_point(*flags[:1], 98304, *flags[2:], "--init", 98304 / 12 * 1e-3)
    assert quick.ett == pytest.approx(given.ett, rel=1e-12)
    assert result.spec is not None
    assert [curve.name for curve in calculate_curves(result.spec)][:2] == [
        "quick, isolation, 12 replicas",
        "quick, no isolation",
    ]
    start_up._cached_projection.cache_clear()


# -- refusals


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        ((), "-n is missing: expected numbers of GPUs, as in -n 16384,98304"),
        (("-n", "0"), "-n is 0: expected at least 1"),
        (("-n", "-8"), "-n is -8: expected at least 1"),
        (("-n", "8,,16"), "'8,,16': expected whole numbers"),
        (("-n", "8,16,8"), "'8,16,8': 8 is named twice"),
        (("-n", "9" * 12), "expected at most 2147483647"),
        (("-n", "9" * 5000), "expected whole numbers"),
        (("-n", ",".join(map(str, range(1, MAX_SIZES + 2)))), "names 1001 sizes: expected at most"),
        (("-n", 8, "--failures-per-1000-node-days", "-1"), "is -1: expected at least 0"),
        (("-n", 8, "--failures-per-1000-node-days", "nan"), "'nan' is not a number"),
        (("-n", 8, "--failures-per-1000-node-days", "inf"), "'inf' is not a number"),
        (("-n", 8, "--failures-per-1000-node-days", "x"), "'x' is not a number"),
        (("-n", 8, "--gpus-per-node", "0"), "--gpus-per-node is 0: expected at least 1"),
        (("-n", 8, "--restart", "-5s"), "'-5s' is negative"),
        (("-n", 8, "--restart", "5 weeks"), "unknown unit 'weeks'"),
        (("-n", 8, "--init", "1e30"), "--init is 1e+30 s: expected at most 1e+12 s"),
        (("-n", 8, "--checkpoint-interval", "often"), "'often' is not a time"),
        (
            ("-n", 8, "--checkpoint-interval", "0", "--checkpoint-write", "5"),
            "--checkpoint-interval is 0 and a write takes 5 s, so the job would only write",
        ),
        (("-n", 8, "--isolation", "12"), "--isolation is 12: expected at most 8"),
        (
            ("-n", 8, "--stall", "1s"),
            "--stall applies only with isolation. Add --isolation REPLICAS",
        ),
        (("-n", 8, "--isolation", 2, "--confined-share", "2"), "is 2: expected at most 1"),
        (("-n", 8, "--storage-bandwidth", "2TB"), "expected bytes per second, as in 2TB/s"),
        (("-n", 8, "--storage-bandwidth", "0B/s"), "--storage-bandwidth is 0: expected at least 1"),
        (("-n", 8, "--storage-bandwidth", "2TB/s"), "needs --checkpoint-size"),
        (("-n", 8, "--checkpoint-size", "2TB"), "needs --storage-bandwidth"),
        (
            ("-n", 8, "--checkpoint-size", "2TB", "--checkpoint-write", "5s"),
            "cannot be combined with --checkpoint-write",
        ),
        (("-n", 8, "--plan", "ncclx"), "--plan needs a cluster"),
        (("-n", 8, "--cluster", "c"), "--cluster applies only to plans"),
        (("-n", 8, "--plan", "a,,b", "--cluster", "c"), "'a,,b': expected names"),
        (
            ("-n", 8, "--plan", "ncclx", "--cluster", "c", "--init", "5s"),
            "--init and --plan cannot be combined",
        ),
        (("-n", 8, "--job-length", "0"), "--job-length is 0: expected how long the job runs"),
        (("-n", 8, "--monte-carlo", "-1"), "--monte-carlo is -1: expected at least 0"),
        (("-n", 8, "--monte-carlo", "1000000000000"), "expected at most 100000000"),
        (("-n", 8, "--seed", "-1"), "--seed is -1: expected at least 0"),
        (("-n", 8, "--out", ""), "--out is empty: expected a directory"),
        (("--profile", "llama3"), "did you mean 'llama3-16k'?"),
        (("--profile", "./none.toml"), "./none.toml: No such file or directory"),
    ],
)
def test_what_is_refused(flags: tuple[object, ...], says: str) -> None:
    assert says in refusal("ett", *flags)


def test_an_unwritable_out_is_refused_before_the_calculation(
    tmp_path: Path,
) -> None:
    (tmp_path / "file").touch()
    ended = in_process("ett", *LLAMA, "--out", tmp_path / "file", "--json")
    assert ended.exit_code == 2
    assert "cannot write results to" in ended.error["what"]


@pytest.mark.ci
def test_without_plotly_the_result_is_saved_without_its_chart(
    emucoll: Commands, tmp_path: Path
) -> None:
    (tmp_path / "plotly.py").write_text("raise ImportError('no plotly')")
    path = os.pathsep.join([str(tmp_path), str(CHECKOUT), os.environ.get("PYTHONPATH", "")])
    assert emucoll("ett", *LLAMA, env={"PYTHONPATH": path}).exit_code == 0
    ended = emucoll("ett", *LLAMA, "--out", tmp_path / "out", "--json", env={"PYTHONPATH": path})
    assert ended.exit_code == 2
    assert "pip install plotly" in ended.error["what"]


def test_measured_costs_replace_assumptions(tmp_path: Path) -> None:
    """And a folder that has no such job is refused."""
    job = "--replicas 4 --ranks-per-replica 2 --steps 30 --step-time 1s --heartbeat-timeout 5s"
    fault = "--world virtual --inject replica=1:kill@5s,back=10s"
    ran = in_process("ft", "run", *job.split(), *fault.split(), "--out", tmp_path / "job", "--json")
    [failure] = ran.document["failures"]
    flags = ("-n", 4096, "--failures-per-1000-node-days", 6.5, "--monte-carlo", 0, "--json")
    recovered = in_process("ett", *flags, "--recovery", tmp_path / "job").document
    inputs = {each["name"]: each for each in recovered["inputs"]}
    assert inputs["isolation.stall"]["value"] == failure["stall_s"]
    assert inputs["recovery.restart"]["value"] == failure["out_s"]
    assert inputs["replicas"]["origin"] == "measured"
    assert recovered["points"][0]["isolation"] == 4
    refused = in_process("ett", *flags, "--recovery", tmp_path / "nothing")
    assert refused.exit_code == 2
    assert "`emucoll ft run --out` wrote" in refused.error["what"]


def verdict_of(*flags: object) -> str:
    return " ".join(statement.text for statement in build_report(asked(*flags)).verdict)


def test_a_missing_failure_rate_is_asked_for_but_a_rate_of_zero_is_believed() -> None:
    verdict = verdict_of("-n", 98304)
    assert "%" not in verdict
    assert "--profile h100-98k" in verdict
    checkpoints = ("--checkpoint-write", 10, "--checkpoint-interval", 90)
    assert "Checkpoints take 10.0%" in verdict_of("-n", 8, *checkpoints)
    assert "is 100.0%" in verdict_of("-n", 8, "--failures-per-1000-node-days", 0)


def test_the_advice_also_serves_the_job_with_fault_tolerance() -> None:
    job = ("--profile", "ft-hsdp-98k", "--monte-carlo", 0)
    # One of 12 replicas fails every 1,080 s, and is out for 600 s, of which all stall for 90 s.
    expected = 1 / (math.exp((600 - 90) / (12 * 1080)) + 90 / 1080)
    advice = (
        "stall from 180 s to 90 s. For the job with fault tolerance, this raises effective "
        f"training time to {expected:.1%}."
    )
    assert verdict_of(*job).count(advice) == 1
    assert verdict_of(*job, "--isolation", 12).count(advice) == 1


@pytest.mark.ci
def test_the_goal_has_the_longest_stalls_that_reach_90_percent() -> None:
    job = ("--profile", "ft-hsdp-98k", "--monte-carlo", 0, "--confined-share", 0.9)

    def point_with(recovery_s: float, stall_s: float) -> EttPoint:
        parts = ("--detection", recovery_s / 4, "--restart", recovery_s / 2)
        parts += ("--init", recovery_s / 4)
        return the_point(*job, *parts, "--isolation", 12, "--stall", stall_s)

    unchanged, *shorter = point_with(1200, 180).goal
    assert (unchanged.recovery_s, unchanged.stall_s) == (1200, None)
    assert point_with(1200, 0).ett < 0.9
    assert [times.recovery_s for times in shorter] == [600, 300, 120]
    for times in shorter:
        reached = point_with(times.recovery_s, times.stall_s)
        assert reached.ett >= 0.9 > point_with(times.recovery_s, times.stall_s + 1).ett
        assert reached.goal == []
    assert [times.stall_s for times in point_with(1200, 0.5).goal] == [None, 0.5]
    assert "stays below that" in verdict_of(*job, "--restart", "5h")
