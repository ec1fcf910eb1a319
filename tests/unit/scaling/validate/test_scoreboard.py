"""The scoreboard: its real figures, how projections are judged, and the summary."""

from typing import Any

import pytest

from emucoll.api import run, spec
from emucoll.harness.report.terminal import render_text
from emucoll.harness.results.phases import NCCL_INIT_PHASES
from emucoll.harness.scaling.gallery.stories import STORIES
from emucoll.harness.scaling.validate.scoreboard import (
    RealStory,
    read_real_figures,
    score,
    score_job,
    score_story,
    summarize,
)
from emucoll.harness.scaling.validate.scoreboard_report import scoreboard_section
from emucoll.harness.scaling.validate_schema import ScoredJob

FIGURES = read_real_figures()


@pytest.fixture(scope="module")
def jobs() -> list[ScoredJob]:
    """All jobs of the file but the one whose simulation takes seconds."""
    return [score_job(job) for job in FIGURES.jobs if job.groups is None]


def figures_of(jobs: list[ScoredJob], name: str) -> dict[str, Any]:
    return {figure.phase: figure for job in jobs if job.name == name for figure in job.figures}


@pytest.mark.parametrize(
    ("real_s", "projected_s", "options", "verdict", "ratio"),
    [
        (2.0, 2.9, {}, "ok", 1.45),
        (2.0, 3.1, {}, "miss", 1.55),
        (2.0, 1.3, {}, "miss", 0.65),
        (2.0, None, {}, "left-out", None),
        (0.01, 0.004, {"resolution_s": 0.01}, "ok", 0.4),  # 0.01 may have been 0.005
        (0.01, 0.003, {"resolution_s": 0.01}, "miss", 0.3),
        (0.005, 1e-6, {"bound": "below"}, "unresolved", None),
        (0.005, 0.008, {"bound": "below"}, "miss", None),
        (11.0, 900.0, {"bound": "above"}, "unresolved", None),
        (11.0, 2.0, {"bound": "above"}, "miss", None),
    ],
)
def test_verdicts(
    real_s: float, projected_s: float | None, options: Any, verdict: str, ratio: float | None
) -> None:
    figure = score("total", real_s, projected_s, ("predicted", ""), **options)
    assert (figure.verdict, figure.ratio) == (verdict, pytest.approx(ratio))


def test_the_phases_of_each_log_fit_into_its_total(jobs: list[ScoredJob]) -> None:
    """This finds a mistyped figure. A whole line may lack only `rest` and the rounding."""
    logs = [job for job in jobs if job.resolution_s]
    assert len(logs) >= 12
    for job in logs:
        real_s = {figure.phase: 0 if figure.bound else figure.real_s for figure in job.figures}
        remainder_s = real_s.pop("total") - sum(real_s.values())
        assert real_s.keys() <= set(NCCL_INIT_PHASES)
        assert remainder_s > -0.035, job.name
        assert remainder_s < 0.035 or "graphs" not in real_s, job.name


def test_a_log_is_projected_as_a_run_in_virtual_time(jobs: list[ScoredJob]) -> None:
    options = {"plan": "nccl-2.27.7", "ranks_per_host": 4, "cluster": "h100-roce-16k"}
    result = run(spec(np=16, world="virtual", **options))
    means_s = {phase.name: phase.mean_s for phase in result.phases}
    figures = figures_of(jobs, "polaris")
    assert figures["total"].projected_s == pytest.approx(result.total_s, rel=0.1)
    assert figures["bootstrap"].projected_s == pytest.approx(means_s["bootstrap"], rel=0.1)
    left_out = [phase for phase, figure in figures.items() if figure.verdict == "left-out"]
    assert left_out == ["kernels", "alloc", "graphs"]
    assert [phase for phase in figures if figures[phase].basis == "predicted"] == ["bootstrap"]


def test_loops_cost_what_the_cluster_says(jobs: list[ScoredJob]) -> None:
    projected_s = figures_of(jobs, "ring-check")["loop"].projected_s
    assert projected_s == pytest.approx(16 * 98304**2 / 2 * 0.55e-9, rel=0.001)


KEYS = [f"node/{index:06}" for index in range(10_000)]


def write_keys(store: Any, rank: int, world_size: int) -> None:
    store.multi_set(KEYS, [bytes(150)] * len(KEYS))
    store.check(KEYS[:1])  # its answer shows that the store has finished


def write_and_read_keys(store: Any, rank: int, world_size: int) -> None:
    write_keys(store, rank, world_size)
    store.multi_get(KEYS)


@pytest.mark.ci
def test_a_batch_costs_what_a_program_is_charged(jobs: list[ScoredJob]) -> None:
    before_s, after_s = (
        run(
            spec(np=1, world="virtual", cluster="h100-roce-98k", program=f"{__name__}:{name}")
        ).total_s
        for name in ("write_keys", "write_and_read_keys")
    )
    figure = figures_of(jobs, "multi-get")["batch"]
    assert figure.projected_s == pytest.approx(after_s - before_s, rel=0.05)
    assert figure.basis == "reconstructed"


def test_a_story_keeps_the_figures_of_the_gallery() -> None:
    assert {story.name for story in FIGURES.stories} <= STORIES.keys()
    (job,) = score_story(RealStory(name="open-mpi", bounds={"after": "below"}))
    assert [(figure.real_s, figure.bound) for figure in job.figures] == [
        (0.18, None),
        (0.01, "below"),
    ]
    assert job.figures[0].projected_s > 10 * job.figures[1].projected_s


def test_the_summary_and_the_text(jobs: list[ScoredJob]) -> None:
    summaries = summarize(jobs)
    by_phase = {(row.group, row.phase): row for row in summaries}
    ratios = sorted(job.figures[0].ratio for job in jobs if job.group == "without a wait")
    row = by_phase["without a wait", "bootstrap"]
    assert (row.lowest, row.median, row.highest) == (ratios[0], ratios[2], ratios[4])
    kernels = by_phase["small jobs", "kernels"]
    assert (kernels.median, kernels.predicted, kernels.left_out) == (None, 0, kernels.figures)
    lines = render_text(*scoreboard_section(jobs, summaries).blocks).splitlines()
    assert max(map(len, lines)) <= 100
    marked = [line for line in lines if " MISS " in line]
    assert len(marked) == sum(row.misses for row in summaries) > 0
    assert any("< 5 ms" in line and "unresolved" in line for line in lines)
