"""The pages of projections, sweeps and effective training time, which a report makes of their
results alone.
"""

from pathlib import Path

import msgspec
import pytest

from emucoll.harness.cli.html_report.build import write_report
from emucoll.harness.formatting import format_bytes, format_seconds
from emucoll.harness.report.charts import log_axis
from emucoll.harness.results.codec import to_json
from emucoll.harness.results.file_names import RESULT_FILE
from emucoll.harness.results.schema import Document
from emucoll.harness.scaling.project.schema import (
    Advice,
    Failure,
    ProjectedPhase,
    ProjectedPlan,
    ProjectResult,
    PublishedPoint,
)
from tests.unit.report.html.test_page import Read, read

NASTY = "<b>mine</b>:plan"


def plan(name: str, n: int) -> ProjectedPlan:
    """Of its 10 s a phase within another has 6, and 14 small ones 0.1 each."""
    inner = ProjectedPhase(name="bootstrap.ring", seconds=6.0, law="n", within="bootstrap")
    small = [ProjectedPhase(name=f"small-{i}", seconds=0.1, law="n") for i in range(14)]
    outer = ProjectedPhase(name="bootstrap", seconds=8.6, law="n")
    return ProjectedPlan(
        name=name,
        n=n,
        total_s=10.0,
        low_s=8.0,
        high_s=15.0,
        largest_phase="bootstrap.ring",
        phases=[outer, inner, *small],
    )


PROJECTION = ProjectResult(
    kind="projected",
    ok=True,
    cluster="a cluster",
    plans=[plan(name, n) for name in ("nccl-2.27.7", NASTY) for n in (1024, 98304)],
    published=[
        PublishedPoint(system="theirs", plan="nccl-2.27.7", n=98304, seconds=12.0, source="here")
    ],
)


def shown(result: Document, directory: Path) -> Read:
    (directory / RESULT_FILE).write_bytes(to_json(result))
    told = write_report(str(directory))
    assert told.sections[-2:] == ["numbers", "environment"]
    assert told.missing == []
    return read(directory)


def test_a_projection(tmp_path: Path) -> None:
    page = shown(PROJECTION, tmp_path)
    text = " ".join(page.words)
    assert "Initialization (projected)" in text
    assert NASTY in text
    first, second = page.figures["plan-0"], page.figures["plan-1"]
    bars = {trace["name"]: trace["y"] for trace in first["data"] if trace["type"] == "bar"}
    assert bars == {
        "bootstrap": pytest.approx([2.6, 2.6]),
        "bootstrap.ring": [6.0, 6.0],
        "other phases": pytest.approx([1.4, 1.4]),
    }
    assert "published" in [trace["name"] for trace in first["data"]]
    # One scale for both, with room for the interval, and one legend beside no plot.
    assert first["layout"]["yaxis"]["range"] == second["layout"]["yaxis"]["range"]
    assert first["layout"]["yaxis"]["range"][1] > 15
    assert not any(figure["layout"]["showlegend"] for figure in page.figures.values())


def test_one_size_has_a_ranked_bar_for_each_phase(tmp_path: Path) -> None:
    result = msgspec.structs.replace(PROJECTION, plans=[plan(NASTY, 1024)])
    figure = shown(result, tmp_path).figures["plan-0"]
    seconds = figure["data"][0]["x"]
    assert seconds[:3] == pytest.approx([6.0, 2.6, 0.1])
    assert sum(seconds) == pytest.approx(10.0)
    labels = [note["text"] for note in figure["layout"]["annotations"]]
    assert labels[0] == "bootstrap.ring: <b>6 s, 60.0%</b>"
    assert labels[-1].startswith("other phases")


def test_the_page_begins_with_verdict_advice_and_limits(tmp_path: Path) -> None:
    advice = Advice(change=NASTY, saves_s=2.0, setting="A=1", command="c", plan="p", n=98304)
    failure = Failure(what="it times out", from_n=2048, setting="B=2", plan="p")
    result = msgspec.structs.replace(PROJECTION, advice=[advice], fails=[failure])
    text = " ".join(shown(result, tmp_path).words)
    assert write_report(str(tmp_path)).sections[:4] == ["verdict", "advice", "fails", "picture"]
    assert text.index("fail at 98,304 ranks") < text.index("in 10 s") < text.index("2 s (20%)")


def test_ticks_enclose_the_values_and_have_units() -> None:
    assert log_axis([0.003, 0.04], format_seconds)["ticktext"] == [
        *("2 ms", "5 ms", "10 ms", "20 ms", "50 ms")
    ]
    assert log_axis([0, 1024, 1024], format_bytes, base=2)["ticktext"] == [
        *("512 bytes", "1 KiB", "2 KiB")
    ]


def test_a_projection_of_nothing(tmp_path: Path) -> None:
    failed = msgspec.structs.replace(PROJECTION, plans=[], published=[], ok=False)
    assert shown(failed, tmp_path).figures == {}


@pytest.mark.parametrize(
    ("kept", "charts", "says"),
    [
        ("ett", {"ett"}, "Effective training time (projected)"),
        ("project", {"plan-0"}, "Initialization (projected)"),
        ("sweep", {"metric-0", "metric-1"}, "tcpstore ring"),
    ],
)
def test_the_page_is_rebuilt_from_the_saved_result(
    repository: Path, tmp_path: Path, kept: str, charts: set[str], says: str
) -> None:
    """Though the picture that the command drew is gone."""
    data = (repository / "tests" / "released" / "98e21c2" / kept / RESULT_FILE).read_bytes()
    (tmp_path / RESULT_FILE).write_bytes(data)
    sections = [name for name in write_report(str(tmp_path)).sections if name != "advice"]
    assert sections == ["verdict", "picture", "numbers", "environment"]
    html = (tmp_path / "report.html").read_text()
    assert "<table>" in html.partition('id="numbers"')[2].partition("</section>")[0]
    assert '<pre class="lines">' not in html
    page = read(tmp_path)
    assert page.figures.keys() >= charts
    assert all(figure["data"] for figure in page.figures.values())
    assert says in " ".join(page.words)
