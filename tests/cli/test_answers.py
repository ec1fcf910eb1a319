"""The verdicts of project, ett and sweep on a terminal, and ett with a job's layout."""

import json
import shlex
from pathlib import Path

import pytest
from msgspec.structs import replace

from emucoll.harness.reflow import fit
from emucoll.harness.report.text import render_full, render_summary
from emucoll.harness.resilience.ett.report import build_report as build_ett_report
from emucoll.harness.resilience.ett.schema import EttResult
from emucoll.harness.resilience.ett.start_up import replica_spec
from emucoll.harness.scaling.project.report import build_report as build_project_report
from emucoll.harness.scaling.project.schema import Advice, CarriedPhase, Failure, ProjectResult
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.spec.layouts import make_group_kinds, parse_grouping
from tests.cli.command import Commands
from tests.cli.in_process import refusal
from tests.cli.test_ett import asked, the_point
from tests.unit.report.html.test_size_charts import plan

CLUSTER = ("--cluster", "h100-roce-16k")
JOB = ("-np", 32, "--groups", "megatron:tp=4,pp=2", *CLUSTER)
PROJECTION = ProjectResult(
    kind="projected",
    ok=True,
    spec=ProjectSpec(
        plan=("mine",), n=(1024,), cluster="c.toml", groups=parse_grouping("tp=8,dp=*")
    ),
    plans=[plan("mine", 1024)],
    left_out=["graphs"],
    carried=[CarriedPhase(name="kernels", measured_s=1.5, measured_n=16, how="constant")],
    advice=[Advice(change="do less", saves_s=2.5, setting="A=1", command="c", plan="mine", n=1024)],
    fails=[Failure(what="the store times out", from_n=4096, setting="timeout=300", plan="mine")],
)


def render_short_project(result: ProjectResult) -> str:
    return render_summary(build_project_report(result))


def render_project(result: ProjectResult) -> str:
    return render_full(build_project_report(result))


def render_short_ett(result: EttResult) -> str:
    return render_summary(build_ett_report(result))


def by_label(text: str) -> dict[str, str]:
    """Return the statements of an answer, with their wrapped lines joined."""
    joined = text.replace("\n" + " " * 9, " ")
    return {line[:9].strip(): line[9:] for line in joined.splitlines()}


def test_the_answer_of_project_fits_the_terminal() -> None:
    text = fit(render_short_project(PROJECTION), 60)
    assert max(map(len, text.splitlines())) <= 60
    assert "run: emucoll ett " in by_label(text)["next"]
    answer = by_label(text)
    assert "10 s (projected; 90% interval 8 s to 15 s)" in answer["time"]
    assert "86% of that time in the phase bootstrap" in answer["time"]
    assert answer["advice"] == "To save 2.5 s (25%), do less: A=1."
    assert "From about 4,100 ranks" in answer["limit"]
    assert "timeout=300" in answer["limit"]
    assert "kernels, taken from logs of 16 ranks" in answer["carried"]
    assert "--from-logs" in answer["left out"]


@pytest.mark.parametrize(("from_n", "first"), [(1024, "FAILS"), (1025, "time")])
def test_a_failure_at_the_asked_size_comes_first(from_n: int, first: str) -> None:
    result = replace(PROJECTION, fails=[replace(PROJECTION.fails[0], from_n=from_n)])
    answer = by_label(render_short_project(result))
    assert next(iter(answer)) == first
    assert ("next" in answer) == (first == "time")


def test_several_plans_and_sizes_are_compared() -> None:
    plans = [
        replace(plan(name, n), total_s=n / by)
        for name, by in (("a", 8), ("b", 4))
        for n in (64, 1024)
    ]
    rows = [
        line.split() for line in render_short_project(replace(PROJECTION, plans=plans)).splitlines()
    ]
    assert ["a", "8", "s", "128", "s"] in rows
    assert ["b", "16", "s", "256", "s"] in rows


def test_new_sections_add_only_comments_to_a_pipe() -> None:
    lines = render_project(PROJECTION).splitlines()
    before = render_project(replace(PROJECTION, advice=[], fails=[], carried=[])).splitlines()
    rows = [line for line in lines if not line.startswith("#")]
    assert rows and rows == [line for line in before if not line.startswith("#")]
    added = [line for line in lines if line not in before]
    assert all(word in "".join(added) for word in ("A=1", "timeout=300", "kernels"))


@pytest.mark.full
def test_the_next_step_of_project_is_a_working_command_of_ett(
    emucoll: Commands, tmp_path: Path
) -> None:
    options = ("--plan", "pytorch-2.13", *JOB, "--group-barrier", "on", "--draws", 0, "--no-advice")
    shown = emucoll.on_terminal("project", *options, "--out", tmp_path).out.decode()
    assert shown.startswith("time ")
    _, command, *flags = shlex.split(
        by_label(shown.replace("\\\n", ""))["next"].partition("run:")[2]
    )
    assert command == "ett"
    (projected,) = json.loads((tmp_path / "result.json").read_text())["plans"]
    assert the_point(*flags).init_s == projected["total_s"]
    assert the_point("--plan", "pytorch-2.13", "-np", 32, *CLUSTER).init_s < projected["total_s"]


@pytest.mark.full
def test_size_layout_and_cluster_are_enough() -> None:
    result = asked(*JOB)
    (point,) = result.points
    assert (point.plan, point.replicas, point.isolation) == ("pytorch-2.13", 32 // 8, None)
    isolated = the_point(*JOB, "--isolation", 4)
    assert [gain.ett for gain in point.worth if gain.change == "isolation"] == [isolated.ett]
    answer = by_label(render_short_ett(result))
    assert "583 s to restart (assumed in profile llama3-16k)" in answer["restart"]
    assert "with its groups (projected on h100-roce-16k)" in answer["restart"]
    assert "4 replicas (from --groups). One restarts" in answer["assumes"]


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(("nofile", "first"), [(32, "FAILS"), (1000, "verdict")])
def test_ett_says_first_that_a_job_does_not_start(nofile: int, first: str) -> None:
    result = asked(*JOB[:4], "--cluster", f"h100-roce-16k+nofile={nofile}")
    answer = by_label(render_short_ett(result))
    assert next(iter(answer)) == first
    assert ("ulimit -n" in answer[first]) == (first == "FAILS")


@pytest.mark.full
def test_a_failure_rate_replaces_only_that_of_the_default_profile() -> None:
    flags = ("--failures-per-1000-node-days", 5, "--restart", "5min")
    point = the_point(*JOB, *flags)
    spelled_out = the_point("-n", 32, "--profile", "llama3-16k", *flags, "--init", point.init_s)
    assert point.ett == pytest.approx(spelled_out.ett)
    assert point.mtbf_s == pytest.approx(86_400 * 1000 / (5 * point.nodes))


@pytest.mark.ci
def test_the_nodes_are_the_hosts_of_the_cluster() -> None:
    flags = ("--cluster", "h100-roce-16k+gpus_per_host=4", "--failures-per-1000-node-days", 5)
    point = the_point(*JOB[:4], *flags)
    assert (point.nodes, point.mtbf_s) == (32 // 4, pytest.approx(86_400 * 1000 / (5 * 8)))


def test_a_job_of_one_replica_cannot_isolate_failures() -> None:
    result = asked("-np", 8, *JOB[2:])
    assert "cannot help" in by_label(render_short_ett(result))["verdict"]


@pytest.mark.parametrize(
    ("groups", "replicas", "size", "has_groups"),
    [
        ("megatron:tp=4,pp=2", 8, 8, True),
        ("megatron:tp=4,pp=2", 3, 24, True),  # 3, 3 and 2 copies of the model
        ("megatron:tp=2,ep=8", 4, 16, True),
        ("torchtitan:tp=2,dp_replicate=4", 4, 16, True),
        ("torchtitan:dp_replicate=4", 4, 16, False),
    ],
)
def test_a_replica_is_whole_copies_of_the_model(
    groups: str, replicas: int, size: int, has_groups: bool
) -> None:
    job = ProjectSpec(plan=("pytorch-2.13",), n=(64,), cluster="c", groups=parse_grouping(groups))
    replica = replica_spec(job, replicas)
    assert replica.n == (size,)
    assert bool(make_group_kinds(replica.groups, size)) == has_groups


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (JOB[:4], "--groups needs a cluster"),
        (("-np", 30, *JOB[2:]), "must be a multiple of 8"),
        ((*JOB, "--isolation", 5), "hold 4 replicas of the model at most"),
        ((*JOB, "--init", "5s"), "--init and --groups"),
        (("-n", 32, "--group-barrier", "on"), "--group-barrier applies only to plans"),
    ],
)
def test_invalid_groups_are_usage_errors(flags: tuple[object, ...], message: str) -> None:
    assert message in refusal("ett", *flags)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("stall", "verdict"),
    [("0s", "is worth it"), ("580s", "gains little"), ("1h", "is not worth it")],
)
def test_the_verdict_has_both_training_times(stall: str, verdict: str) -> None:
    flags = ("-n", 16384, "--failures-per-1000-node-days", 4, "--restart", "10min")
    result = asked(*flags, "--isolation", 8, "--stall", stall)
    answer = by_label(render_short_ett(result))
    assert verdict in answer["verdict"]
    both = f"{result.points[0].ett:.1%} with it and {the_point(*flags).ett:.1%} without"
    assert both in answer["verdict"]
    assert "600 s to restart (--restart)" in answer["restart"]


@pytest.mark.full
def test_verbose_prints_on_a_terminal_what_a_pipe_gets(emucoll: Commands) -> None:
    flags = ("ett", "--profile", "ft-hsdp-98k", "--monte-carlo", 0)
    shown = emucoll.on_terminal(*flags, "-v", env={"COLUMNS": "1000"}).out
    assert shown.replace(b"#", b"").split() == emucoll(*flags).out.replace(b"#", b"").split()


@pytest.mark.ci
def test_a_sweep_names_its_smallest_failure_and_its_growth(
    emucoll: Commands, tmp_path: Path
) -> None:
    (tmp_path / "mine.py").write_text(
        "def start(store, rank, world_size):\n"
        "    assert world_size < 64, 'too many'\n"
        "    store.set(str(rank), 'x')\n"
        "    for peer in range(world_size):\n"
        "        store.get(str(peer))\n"
    )
    flags = ("-np", "2,4,8,16,32,64", "--program", "mine:start", "--world", "virtual", *CLUSTER)
    ended = emucoll.on_terminal("sweep", *flags, "--quiet", cwd=tmp_path)
    answer = by_label(ended.out.decode())
    assert next(iter(answer)) == "FAILED"
    assert "1 of 6 runs failed" in answer["FAILED"]
    assert "with 64 ranks" in answer["FAILED"]
    assert "mine.py:5" in answer["growth"]
    assert answer["largest"].startswith("At 32 ranks (simulated)")
    assert "out/sweep" in answer["more"]
