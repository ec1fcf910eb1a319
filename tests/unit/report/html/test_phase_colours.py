"""A phase has one colour in all charts, and different phases have different colours."""

import re
from collections import defaultdict
from collections.abc import Iterator
from importlib.resources import files
from pathlib import Path
from typing import Any

import pytest

from emucoll.harness.cli.html_report.build import write_pair_report, write_report
from emucoll.harness.report.charts import OTHER
from emucoll.harness.report.live.board import Board
from emucoll.harness.report.phase_colours import PHASE_PALETTE, phase_colours
from emucoll.harness.report.progress import Silent
from emucoll.harness.runtime.run import run
from emucoll.harness.spec.run import Spec
from tests.unit.report.html.test_page import growing, profile_in, read
from tests.unit.report.html.test_size_charts import PROJECTION, shown


def simulate(directory: Path, plan: str) -> Path:
    spec = Spec(nranks=32, plan=plan, world="virtual", cluster="h100-roce-98k", out=str(directory))
    assert run(spec, Silent()).ok
    return directory


def drawn_phases(name: str, figure: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each phase that a chart draws, with its colour."""
    for trace in figure["data"]:
        if name.endswith("heat"):  # the scale has each colour twice; the ends are not phases
            colours = [colour for _, colour in trace["colorscale"][::2]]
            yield from list(zip(figure["names"], colours, strict=True))[1:-1]
        elif name == "phases" and trace["type"] == "bar":
            labels = [label.removeprefix("(outside)").strip() for label in trace["y"]]
            yield from zip(labels, trace["marker"]["color"], strict=True)
        elif name == "path":
            for text, colour in zip(trace["text"], trace["marker"]["color"], strict=True):
                phase, _, who = text.partition("<br>")
                yield f"{who.split()[0]} {phase}" if phase == "serve" else phase, colour
        elif name.endswith(("lanes", "stacked", "growth-seconds")) and "marker" in trace:
            phase = trace["name"].partition(" (")[0].replace(":", "")  # of `root: serve (CPU time)`
            yield phase, trace["marker"]["color"]


def page_colours(directory: Path, charts: set[str]) -> dict[str, str]:
    """Return the colour of each phase, after checking that the page's `charts` agree on it."""
    colours, drawing = defaultdict[str, set[str]](set), set()
    for name, figure in read(directory).figures.items():
        for phase, colour in drawn_phases(name, figure):
            colours[phase].add(colour)
            drawing.add(name)
    assert drawing == charts
    assert {phase: used for phase, used in colours.items() if len(used) > 1} == {}
    own = {phase: colour for phase, [colour] in colours.items() if colour != OTHER}
    assert len(set(own.values())) == len(own), "two phases share a colour"
    return own


@pytest.mark.ci
def test_pages_of_runs_of_a_pair_and_of_a_projection_agree(tmp_path: Path) -> None:
    runs = [simulate(tmp_path / plan, plan) for plan in ("nccl-2.22.3", "ncclx-2025")]
    pages = []
    for directory in runs:
        write_report(str(directory))
        pages.append(page_colours(directory, {"phases", "heat", "lanes", "path"}))
    write_pair_report(list(map(str, runs)), out=str(tmp_path / "report.html"))
    both = {f"ranks-{side}-{chart}" for side in "ab" for chart in ("heat", "lanes")}
    pages.append(page_colours(tmp_path, {"phases", *both}))
    bars = shown(PROJECTION, tmp_path).figures["plan-0"]["data"]
    pages.append({trace["name"]: trace["marker"]["color"] for trace in bars})
    board = Board()
    for phase in ("mine", "bootstrap.ring", "bootstrap"):
        board.post_phases(None, {phase: 1})
    pages.append(board.snapshot().colours)
    for phase in ("bootstrap", "bootstrap.ring"):
        assert len({page[phase] for page in pages}) == 1, phase


def test_the_charts_of_a_profile_agree(tmp_path: Path) -> None:
    simulated = {"kind": "simulated", "resource": "wait"}
    figures = [
        growing("rank", "bootstrap.delay", "n", 1.0, **simulated),
        growing("root", "serve", "n²", 2.0, **simulated),
    ]
    simulate(profile_in(tmp_path, figures=figures) / "largest-run", "nccl-2.22.3")
    write_report(str(tmp_path))
    colours = page_colours(tmp_path, {"stacked", "growth-seconds", "heat", "lanes", "path"})
    assert {"bootstrap.delay", "root serve"} < colours.keys()


def test_the_last_phases_get_no_colour_when_they_run_out() -> None:
    phases = [*(f"mine-{number}" for number in range(40)), "bootstrap.ring"]
    colours = phase_colours(phases)
    assert list(colours) == phases[: len(PHASE_PALETTE)]
    assert set(colours.values()) == set(PHASE_PALETTE)
    assert phase_colours(["later"], earlier=colours) == colours


@pytest.mark.parametrize("mode", ["light", "dark"])
def test_the_style_sheet_has_a_different_value_for_each_colour(mode: str) -> None:
    style = (files("emucoll.harness.report.html") / "templates/style.css").read_text()
    light, _, dark = style.partition("prefers-color-scheme: dark")
    values = dict(re.findall(r"(--c\d+): (#\w+)", light if mode == "light" else dark))
    assert tuple(f"var({name})" for name in values) == PHASE_PALETTE
    assert len(set(values.values())) == len(values)
