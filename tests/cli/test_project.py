"""`emucoll project`: its document, table and picture, and what it refuses."""

import html
from pathlib import Path

import pytest

from tests.cli.command import CHECKOUT, Commands
from tests.cli.in_process import in_process

PLAN = {"name", "n", "total_s", "low_s", "high_s", "held_out_error", "phases"}
"""CONTRACT.md, emucoll.project/1."""
FEW = ("--plan", "ncclx,nccl-2.22.3", "-np", "16,32", "--cluster", "ethernet-64", "--draws", 9)
CLUSTER = (CHECKOUT / "profiles" / "clusters" / "ethernet-64.toml").read_text()
GPU_PHASES = ["kernels", "alloc", "graphs"]
"""The timers of NCCL's `Init timings` line under which the built-in plans have no step."""
LEFT_OUT = "The times of ncclx and nccl-2.22.3 leave out NCCL's phases kernels, alloc and graphs."
OWN_PLAN = """
from dataclasses import replace
from emucoll.collectives import ALLGATHERS
from emucoll.plans import PLANS
from emucoll.plans.steps import Gather

BASE = PLANS["ncclx"]
PLAN = replace(BASE, name="mine", steps=(BASE.steps[0], Gather("topo.xml", ALLGATHERS["ring"], 64)))
"""


@pytest.mark.ci
def test_the_json_is_printed_and_saved(tmp_path: Path) -> None:
    out = tmp_path / "kept"
    ended = in_process("project", *FEW, "--out", out, "--json")
    document = ended.document
    assert (ended.exit_code, document["schema"], document["ok"]) == (0, "emucoll.project/1", True)
    assert (document["kind"], document["seed"]) == ("projected", 1)
    assert [(each["name"], each["n"]) for each in document["plans"]] == [
        ("ncclx", 16),
        ("ncclx", 32),
        ("nccl-2.22.3", 16),
        ("nccl-2.22.3", 32),
    ]
    for plan in document["plans"]:
        assert plan.keys() >= PLAN
        assert plan["low_s"] < plan["total_s"] < plan["high_s"]
        outermost = [each["seconds"] for each in plan["phases"] if each["within"] is None]
        assert sum(outermost) == pytest.approx(plan["total_s"], rel=0.1)
        assert 0 <= plan["held_out_error"] < 1
        assert plan["largest_phase"] in {each["name"] for each in plan["phases"]}
    assert {each["code"] for each in document["warnings"]} == {"assumed", "few-draws"}
    assert {each["part"] for each in document["grounds"]} == {
        *("tcpstore", "ring-bidir", "nccl-root-2.22", "ring"),
    }
    assert {each["system"] for each in document["published"]} == {"nccl"}, (
        "ncclx is no release that was measured"
    )
    assert (out / "result.json").read_bytes() == ended.out
    picture = html.unescape((out / "projection.html").read_text())
    assert "Initialization (projected)" in picture
    assert "<script src=" not in picture
    assert document["left_out"] == GPU_PHASES
    assert LEFT_OUT in picture
    assert "GPUs, NICs and drivers is missing from the phases topo and connections" in picture


@pytest.mark.ci
def test_what_is_left_out_depends_on_the_plan(emucoll: Commands, tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(OWN_PLAN)
    flags = ("--plan", "mine:PLAN,pytorch", "-np", 8, "--cluster", "ethernet-64", "--draws", 0)
    document = emucoll("project", *flags, "--json", cwd=tmp_path).document
    assert [plan["left_out"] for plan in document["plans"]] == [
        ["kernels", "alloc", "allgathers", "graphs", "connections"],
        GPU_PHASES,
    ]
    assert document["left_out"] == ["kernels", "alloc", "allgathers", "graphs", "connections"]


@pytest.mark.parametrize(("sizes", "folded"), [("16", 0), ("16,32", 2)])
def test_the_page_folds_the_phases_of_several_jobs(sizes: str, folded: int, tmp_path: Path) -> None:
    options = "--plan", "ncclx", "--cluster", "ethernet-64", "--draws", 0, "--out", tmp_path
    assert in_process("project", "-np", sizes, *options).exit_code == 0
    assert (tmp_path / "projection.html").read_text().count("<summary>Phases of") == folded


@pytest.mark.full
def test_a_pipe_gets_the_table_of_a_projection(emucoll: Commands) -> None:
    ended = emucoll("project", *FEW, "--quiet")
    text = ended.out.decode()
    assert (ended.exit_code, ended.err) == (0, "")
    assert max(map(len, text.splitlines())) <= 100
    data = [line.split() for line in text.splitlines() if not line.startswith("#")]
    assert [row[:2] for row in data] == [
        *(["ncclx", "16"], ["ncclx", "32"]),
        *(["nccl-2.22.3", "16"], ["nccl-2.22.3", "32"]),
    ]
    assert "WARNING assumed" in text
    assert "takes" in text
    words = " ".join(line.lstrip("# ") for line in text.splitlines())
    assert LEFT_OUT in words
    assert "spend most of their initialization" in words
    assert "ncclx starts 32 ranks in" in words.rpartition("WARNING")[2], "the verdict comes last"


@pytest.mark.full
def test_without_draws_there_is_no_interval(emucoll: Commands) -> None:
    flags = ("--plan", "ncclx", "-np", 16, "--cluster", "ethernet-64", "--draws", 0, "--json")
    document = emucoll("project", *flags).document
    assert [(plan["low_s"], plan["high_s"]) for plan in document["plans"]] == [(None, None)]
    assert document["sensitivities"] == []


@pytest.mark.parametrize(
    ("flags", "what"),
    [
        (("-np", 65), "ethernet-64 has only 8 hosts × 8 GPUs = 64 GPUs"),
        (("--rank-order", "rack"), "the cluster has no racks"),
        (("--rank-order", "by-host"), "expected host, rack, random or a file"),
        (("--plan", "nccl-9"), "no plan is called 'nccl-9'"),
        (("--plan", "ncclx,ncclx"), "ncclx is named twice"),
        (("--start-skew", "ranks:16=1s"), "--start-skew: there is no rank 16"),
        (("--draws", -1), "--draws is -1"),
        (("--cluster", "ethernet"), "no cluster is called 'ethernet'"),
        (("--validation", "nowhere.json"), "--validation nowhere.json: No such file"),
    ],
    ids=str,
)
def test_invalid_options_are_refused(flags: tuple[object, ...], what: str) -> None:
    few = dict(zip(FEW[::2], FEW[1::2], strict=True)) | {flags[0]: flags[1]}
    words = [word for pair in few.items() for word in pair]
    ended = in_process("project", *words, "--json")
    assert (ended.exit_code, ended.document["ok"]) == (2, False)
    assert what in ended.document["error"]["what"]


@pytest.mark.parametrize(
    ("old", "new", "says"),
    [
        ("hosts = ", "hostz = ", "unknown key 'hostz'"),
        ('between_hosts = { value = "30us"', 'between_hosts = { value = "30"', "unit is missing"),
        ('between_hosts = { value = "30us"', 'between_hosts = { value = "-30us"', "between_hosts"),
        ("[network]", '[loops]\nsort = { value = "1ns", source = "a" }\n[network]', "loops.sort"),
        (
            "[latency]",
            '[latency]\nwithin_rack = { value = "9us", source = "a" }',
            "within_rack needs a hosts_per_rack",
        ),
        (
            "[latency]",
            '[latency]\njitter = { value = "1us", source = "a" }\n'
            'jitter_distribution = { value = "normal", source = "a" }',
            "no jitter distribution 'normal'",
        ),
    ],
)
def test_an_invalid_cluster_file_is_refused(tmp_path: Path, old: str, new: str, says: str) -> None:
    path = tmp_path / "mine.toml"
    path.write_text(CLUSTER.replace(old, new, 1))
    ended = in_process("project", "--plan", "ncclx", "-np", 8, "--cluster", path, "--json")
    assert ended.exit_code == 2
    assert str(path) in ended.document["error"]["what"]
    assert says in ended.document["error"]["what"]


RINGS = ("project", "-np", 256, "--draws", 0, "--no-advice", "--allgather")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("allgathers", "expected"),
    [
        ("ring,ring-bidir", ["slowest link", "add ring-bidir-headerless"]),
        ("ring,ring-bidir-headerless", ["authors report"]),
        ("ring-bidir", []),
    ],
)
def test_a_comparison_of_rings_is_explained(allgathers: str, expected: list[str]) -> None:
    printed = in_process(*RINGS, allgathers, "--cluster", "h100-roce-98k").out.decode()
    text = " ".join(printed.replace("#", "").split())
    reasons = ("slowest link", "add ring-bidir-headerless", "authors report")
    assert [reason for reason in reasons if reason in text] == expected


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize("within_us", [15, 50])
def test_the_explanation_of_the_rings_gives_their_times(within_us: int) -> None:
    cluster = f"h100-roce-98k+cpu.read=0s+cpu.write=0s+latency.within_host={within_us}us"
    rings = "ring,ring-bidir,ring-bidir-headerless"
    plans = in_process(*RINGS, rings, "--cluster", cluster, "--json").document["plans"]
    one_way, nccl, meta = (plan["total_s"] * 1e6 for plan in plans)
    # The formation is the same for all three, so it drops out of the differences.
    mean_us = (7 * within_us + 50) / 8
    assert one_way - meta == pytest.approx(255 * 2 * mean_us - 128 * mean_us, rel=0.03)
    assert nccl - meta == pytest.approx(128 * (2 * 50 + within_us) - 128 * mean_us, rel=0.03)
