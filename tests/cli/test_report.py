"""`emucoll report`: of a real run and of one that failed; and in a real browser, in light and in
dark: all charts drawn, nothing on the console, nothing asked of the network.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from emucoll.harness.cli.html_report.schema import ReportResult
from emucoll.harness.results.codec import decode
from tests import browser
from tests.cases import in_full_tier
from tests.cli.command import CHECKOUT, Commands
from tests.unit.report.html.test_job import job_in
from tests.unit.report.html.test_page import profile_in, run_in
from tests.unit.report.text.results import failed_run, whole_run

needs_chromium = pytest.mark.skipif(browser.CHROMIUM is None, reason="Chromium is not installed")
DRAWN = """
[...document.querySelectorAll(".chart")].map((div) => {
  const svg = div.querySelector("svg.main-svg").getBoundingClientRect();
  return {
    name: div.id,
    traces: div.data.length,
    wide: svg.width,
    high: svg.height,
    marks: div.querySelectorAll("path, image, text").length,
  };
})
"""
COLOURS = """
[...document.querySelectorAll(".chart")].map((div) => div._fullLayout.font.color)
"""
IN_THIS_MODE = """
[...document.querySelectorAll(".chart")].every((div) => div._fullLayout.font.color ===
  getComputedStyle(document.documentElement).getPropertyValue("--text").trim())
"""
COVERED = """
[...document.querySelectorAll(".chart")].filter((div) => {
  const legend = div.querySelector("g.legend")?.getBoundingClientRect();
  const plot = div.querySelector("g.plot")?.getBoundingClientRect();
  return legend && plot && legend.top < plot.bottom && plot.top < legend.bottom &&
    legend.left < plot.right && plot.left < legend.right;
}).map((div) => div.id)
"""
"""Charts whose legend lies over what they draw."""


def chart_names(directory: Path) -> set[str]:
    text = (directory / "report.html").read_text()
    return {each.partition('"')[0] for each in text.split('class="chart" id="')[1:]}


def check_drawn(charts: list[dict[str, Any]], names: set[str]) -> None:
    assert {chart["name"] for chart in charts} == names != set()
    for chart in charts:
        assert chart["traces"] > 0, chart
        assert min(chart["wide"], chart["high"]) > 50, chart
        assert chart["marks"] > 0, chart


def check_page(tmp_path: Path, directory: Path) -> None:
    """All charts of `directory/report.html` are drawn, in light, in dark and on a telephone."""
    names = chart_names(directory)
    with browser.browser(tmp_path) as page:
        page.resize(1280, 900)
        page.prefer("light")
        page.open(directory / "report.html")
        page.evaluate("document.querySelector('details.section summary')?.click()")
        page.until(IN_THIS_MODE)
        check_drawn(page.evaluate(DRAWN), names)
        light = set(page.evaluate(COLOURS))
        page.prefer("dark")
        page.until(IN_THIS_MODE)
        check_drawn(page.evaluate(DRAWN), names)
        assert light.isdisjoint(page.evaluate(COLOURS))
        page.resize(420, 800)
        page.until("document.documentElement.scrollWidth <= 420")
        check_drawn(page.evaluate(DRAWN), names)
        assert page.evaluate(COVERED) == []
        flame_graphs = page.evaluate("document.querySelectorAll('svg.flame').length")
        scripts = page.evaluate("document.querySelectorAll('script').length")
        assert scripts == 2 + len(names) + flame_graphs
        assert page.errors == []
        assert page.requests == []


def test_a_run_and_its_report(emucoll: Commands, tmp_path: Path) -> None:
    out = tmp_path / "kept"
    assert emucoll("run", "-np", 64, "--workers", 2, "--out", out).exit_code == 0
    ended = emucoll("report", out, "--json")
    document = ended.document
    assert document["schema"] == "emucoll.report/1"
    assert document["of"] == "emucoll.run/1"
    assert document["file"] == str(out / "report.html")
    assert document["bytes"] == (out / "report.html").stat().st_size
    assert document["sections"] == [
        *("verdict", "time", "ranks", "path", "servers", "counts", "environment"),
    ]
    assert {each["what"] for each in document["missing"]} == {"flames"}
    assert decode(ended.out, ReportResult).ok
    text = emucoll("report", out).out.decode()
    assert all(line.startswith("#") for line in text.splitlines())
    verdict = text.rpartition("\n#\n")[2]
    assert verdict.startswith(f"# OK       The HTML report is {out}/report.html (")
    assert "The section 'flames' is missing." in verdict


@pytest.mark.ci
def test_a_run_that_failed(emucoll: Commands, tmp_path: Path) -> None:
    out = tmp_path / "kept"
    failed = emucoll("run", "-np", 8, "--inject", "rank=3:raise", "--out", out, "--quiet")
    assert failed.exit_code == 1
    document = emucoll("report", out, "--json").document
    assert document["sections"] == ["verdict", "environment"]
    assert "rank 3" in (out / "report.html").read_text()


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (("nowhere",), "does not exist. To save a result there"),
        (("run", "--out", "run"), "it is a folder"),
    ],
)
def test_what_is_refused(
    emucoll: Commands, tmp_path: Path, arguments: tuple[str, ...], says: str
) -> None:
    run_in(tmp_path / "run", whole_run())
    ended = emucoll("report", *arguments, "--json", cwd=tmp_path, env={"PYTHONPATH": str(CHECKOUT)})
    assert ended.exit_code == 2
    assert ended.document["schema"] == "emucoll.report/1"
    assert says in ended.error["what"]


@pytest.mark.full
def test_templates_are_found_where_the_packages_are_installed(tmp_path: Path) -> None:
    """As a wheel holds them, in whole folders, and not by way of the checkout."""
    installed, elsewhere = tmp_path / "installed", tmp_path / "elsewhere"
    leave = shutil.ignore_patterns("__pycache__")
    shutil.copytree(CHECKOUT / "emucoll", installed / "emucoll", ignore=leave)
    run_in(elsewhere, whole_run())
    done = subprocess.run(
        [sys.executable, "-m", "emucoll.harness.cli.main", "report", "."],
        cwd=elsewhere,
        env={**os.environ, "PYTHONPATH": str(installed)},
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.returncode == 0, done.stderr
    assert "<style>" in (elsewhere / "report.html").read_text()


@pytest.mark.ci
@needs_chromium
@pytest.mark.parametrize("of", ["run", *in_full_tier("profile", "job")])
def test_a_browser_renders_every_chart_in_light_and_dark_mode(tmp_path: Path, of: str) -> None:
    from emucoll.harness.cli.html_report.build import write_report

    directory = tmp_path / "kept"
    if of == "job":
        job_in(directory, "replica=1:kill@1s,back=1s")
    else:
        run_in(directory, whole_run()) if of == "run" else profile_in(directory)
    write_report(str(directory))
    check_page(tmp_path, directory)


@pytest.mark.full
@needs_chromium
def test_a_page_without_plotly_has_no_script_error(tmp_path: Path) -> None:
    from emucoll.harness.cli.html_report.build import write_report

    directory = run_in(tmp_path / "kept", failed_run(), recorded=False)
    write_report(str(directory))
    with browser.browser(tmp_path) as page:
        page.open(directory / "report.html")
        assert page.evaluate("typeof Plotly") == "undefined"
        page.evaluate("dispatchEvent(new Event('beforeprint'))")
        assert page.evaluate("document.documentElement.className") == "printed"
        assert page.errors == []


@needs_chromium
@pytest.mark.full
@pytest.mark.timeout(900)
def test_a_page_about_98304_ranks(emucoll: Commands, tmp_path: Path) -> None:
    out = tmp_path / "kept"
    virtual = ("--world", "virtual", "--cluster", "h100-roce-98k")
    with emucoll.start("run", "-np", 98_304, "--plan", "ncclx", *virtual, "--out", out) as running:
        ended = running.end(within_s=800)
    assert ended.exit_code == 0, ended.err
    document = emucoll("report", out, "--json").document
    assert {each["what"] for each in document["missing"]} <= {"flames", "servers"}
    assert document["bytes"] < 15 * 1024**2
    check_page(tmp_path, out)
