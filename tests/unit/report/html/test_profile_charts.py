"""A profile's page chooses its charts and sections by what the result holds."""

from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from emucoll.harness.cli.html_report.build import write_report
from emucoll.harness.report.charts import OTHER
from emucoll.harness.scaling.profile.growth_charts import figure_label
from emucoll.harness.scaling.profile.samples import RoleSamples, Samples, save_samples
from emucoll.harness.scaling.profile.schema import Finding, GrowthFigure, Prediction
from tests.unit.report.html.test_page import flame_bars, growing, profile_in, read


def waiting(phase: str, rank_s: float, **more: Any) -> GrowthFigure:
    """Return a simulated time of `rank_s` for each rank of the job."""
    figure = growing("rank", phase, "n", 1.0, kind="simulated", resource="wait")
    values = [rank_s * n for n in figure.sizes]
    return replace(figure, **{"values": values, "at_target": rank_s * 2048, **more})


def finding_about(phase: str) -> Finding:
    return Finding(
        entity="rank", phase=phase, resource="wait", kind="simulated", law="n", at_target=1, text=""
    )


def charts_of(directory: Path, **changes: Any) -> dict[str, Any]:
    write_report(str(profile_in(directory, **changes)))
    return read(directory).figures


def test_six_costs_get_a_colour_and_the_rest_is_one_grey_share(tmp_path: Path) -> None:
    figures = [waiting(f"p{weight}", weight / 1000) for weight in range(1, 16)]  # 120 ms a rank
    findings = [finding_about("p1")]
    charts = charts_of(tmp_path, figures=figures, findings=findings, whole_at_target_s=245.76)
    *named, rest = charts["stacked"]["data"]
    expected = [f"p{weight} (waiting)" for weight in (1, 15, 14, 13, 12, 11)]
    assert [bar["name"] for bar in named] == expected
    assert len({bar["marker"]["color"] for bar in named} - {OTHER}) == 6
    assert (rest["marker"]["color"], rest["x"]) == (OTHER, pytest.approx([54 / 120] * 6))
    totals = [total["text"] for total in charts["stacked"]["layout"]["annotations"]]
    assert totals == ["1.92 s", "3.84 s", "7.68 s", "15.4 s", "30.7 s", "246 s"]
    assert {trace["name"] for trace in charts["growth-seconds"]["data"]} == set(expected)


def test_small_findings_do_not_crowd_out_the_largest_cost(tmp_path: Path) -> None:
    small = [waiting(f"p{number}", 1e-6) for number in range(8)]
    figures = [*small, waiting("late", 1e-9, at_target=60.0)]
    findings = [finding_about(figure.phase) for figure in small]
    charts = charts_of(tmp_path, figures=figures, findings=findings)
    assert "late (waiting)" in {trace["name"] for trace in charts["growth-seconds"]["data"]}


@pytest.mark.sampled
@pytest.mark.parametrize("law", ["n^1.5", "n² + n", "none fits"])
@pytest.mark.parametrize(("low", "drawn_low"), [(1.5, 1.5), (0.0, 0.016)])
def test_a_projection_is_drawn_with_its_range(
    tmp_path: Path, law: str, low: float, drawn_low: float
) -> None:
    figure = waiting("p", 0.001, law=law, at_target_low=low, at_target_high=9.0)
    _, shade, dashed = charts_of(tmp_path, figures=[figure])["growth-seconds"]["data"]
    assert (dashed["x"], dashed["y"]) == ([256, 2048], [0.256, 2.048])
    assert (shade["x"], shade["y"]) == ([256, 2048, 2048], [0.256, drawn_low, 9.0])


def test_times_without_a_total_get_no_shares(tmp_path: Path) -> None:
    unknown = {"total_at_target_s": None, "whole_at_target_s": None}
    figures = [waiting("sleep", 0.001), waiting("allgathers", 0.002)]
    charts = charts_of(tmp_path, figures=figures, **unknown)
    assert "growth-seconds" in charts and "stacked" not in charts
    # The times of simulated sizes do add up, although the target's total is not known.
    charts = charts_of(tmp_path, figures=figures, simulated_sizes=[16, 256], **unknown)
    assert charts["stacked"]["data"][0]["y"] == ["16", "32", "64", "128", "256"]


def test_a_real_ranks_time_is_divided_by_function_only(tmp_path: Path) -> None:
    figures = [
        growing("rank", "", "n²", 2.0, function="ncclBuildRings"),
        growing("rank", "allgathers", "n²", 2.0),
    ]
    prediction = Prediction(n=2048, cpu_s=419.4, low_s=400, high_s=440, sum_of="functions")
    profile_in(tmp_path, figures=figures, critical_path=[], prediction=prediction)
    stacks = [["ncclBuildRings"], ["ncclBuildRings", "memset (libc.so.6)"]]
    rank = RoleSamples(
        role="rank", n=256, real_ranks=1, bring_ups=1, every_s=0.01, stacks=stacks, counts=[60, 40]
    )
    save_samples(Samples(sampled=[rank]), str(tmp_path))
    written = write_report(str(tmp_path))
    assert (written.sections, written.missing) == (["verdict", "time", "flames", "environment"], [])
    charts = read(tmp_path).figures
    assert charts["stacked"]["data"][0]["name"] == "ncclBuildRings (CPU time)"
    assert charts["stacked"]["data"][0]["x"] == [1.0] * 6
    bars = flame_bars(tmp_path, "rank")
    assert (list(bars), list(bars.values())) == (["rank", *stacks[1]], [1.0, 1.0, 0.4])


@pytest.mark.parametrize(
    ("entity", "phase", "more", "label"),
    [
        ("root", "serve", {}, "root: serve (CPU time)"),
        ("rank", "all", {"resource": "memory"}, "rank (memory)"),
        ("rank", "sleep", {"function": "bootstrapInit"}, "sleep in bootstrapInit (CPU time)"),
        ("rank", "program.get", {"location": "src/a.py:3"}, "program.get at a.py:3 (CPU time)"),
        ("rank 0", "", {"location": "a.py:3"}, "rank 0: a.py:3 (CPU time)"),
    ],
)
def test_figure_labels(entity: str, phase: str, more: dict[str, str], label: str) -> None:
    assert figure_label(growing(entity, phase, "n", 1.0, **more)) == label
