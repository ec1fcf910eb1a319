"""The page about a fault-tolerant job: of one that survived, that failed, and that never began."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from emucoll.harness.cli.html_report.build import write_report
from emucoll.harness.report.progress import Silent
from emucoll.harness.resilience.ft.charts import format_members
from emucoll.harness.resilience.ft.run import run_job
from emucoll.harness.resilience.ft.schema import FtResult, ReplicaFailure, StallParts, ViewMembers
from emucoll.harness.resilience.ft.spec import FtSpec, parse_fault
from emucoll.harness.results.codec import to_json
from emucoll.harness.results.failures import failure_result
from tests.unit.report.html.test_page import NASTY, read

SECTIONS = ["verdict", "time", "replicas", "views", "counts", "environment"]


def job_in(directory: Path, *faults: str, **changes: Any) -> FtResult:
    """A directory as `emucoll ft run --out` leaves it."""
    spec = FtSpec(
        replicas=3,
        ranks_per_replica=1,
        steps=20,
        heartbeat_timeout_s=1.0,
        world="virtual",
        inject=tuple(map(parse_fault, faults)),
        out=str(directory),
    )
    result, _ = run_job(replace(spec, **changes), Silent())
    return result


def words(directory: Path) -> str:
    return " ".join(" ".join(read(directory).words).split())


@pytest.mark.ci
def test_a_job_that_survived(tmp_path: Path) -> None:
    job_in(tmp_path, "replica=1:kill@1s,back=1s")
    report = write_report(str(tmp_path))
    assert (report.of, report.sections, report.missing) == ("emucoll.ft/1", SECTIONS, [])
    assert report.bytes is not None and report.bytes < 6_000_000
    text = words(tmp_path)
    assert "The job completed 20 steps despite 1 failure." in text
    assert " s (simulated). Its effective training time was " in text
    assert "is lost" in text
    figure = read(tmp_path).figures["replicas"]
    lost = next(trace for trace in figure["data"] if trace["name"] == "is lost")
    assert (lost["y"], lost["base"], lost["x"]) == (
        *(["replica 1"], [pytest.approx(1, abs=0.01)], [pytest.approx(1, abs=0.01)]),
    )
    signs = [trace for trace in figure["data"] if trace["type"] == "scatter"]
    shown = [(trace["marker"]["symbol"], set(trace["y"])) for trace in signs]
    assert shown == [("diamond", {"views"}), ("x", {"replica 1"}), ("triangle-up", {"replica 1"})]


def test_a_job_that_lost_all_its_replicas(tmp_path: Path) -> None:
    faults = [f"replica={replica}:kill@{replica + 1}s" for replica in range(3)]
    assert not job_in(tmp_path, *faults, min_replicas=1).ok
    assert write_report(str(tmp_path)).sections == SECTIONS
    text = words(tmp_path)
    assert re.search(r"The job ended after \d+ of 20 steps", text)
    assert "FAILED all replicas are lost" in text


def test_a_job_that_never_began(tmp_path: Path) -> None:
    result = FtResult(ok=False, error=failure_result(NASTY).error)
    (tmp_path / "result.json").write_bytes(to_json(result))
    report = write_report(str(tmp_path))
    assert report.sections == ["verdict", "environment"]
    assert {note.what for note in report.missing} == {"time", "replicas", "views", "counts"}
    page = read(tmp_path)
    assert len(page.scripts) == 1, "ours alone, since there is no chart"
    assert "<script>alert(1)</script>" in "".join(page.words)


def test_a_job_of_many_failures_stays_readable(tmp_path: Path) -> None:
    result = job_in(tmp_path, "replica=1:kill@1s,back=1s")
    parts = StallParts(detect=1.0)
    failures = [
        ReplicaFailure(replica=1, at_s=at_s, stall_s=1.0 + at_s, parts=parts) for at_s in range(50)
    ]
    views = [ViewMembers(epoch=epoch, at_s=epoch, replicas=[0, 1, 2]) for epoch in range(1000)]
    many = replace(result, failures=failures, views=views)
    (tmp_path / "result.json").write_bytes(to_json(many))
    write_report(str(tmp_path))
    text = words(tmp_path)
    assert "the costliest 16 of 50" in text
    assert "1,000 views. The first 100 are listed here" in text
    assert re.search(r"1\d\d of 1,000 views are marked", text)
    figures = read(tmp_path).figures
    assert figures["failures"]["data"][0]["y"][0] == "replica 1, lost at 34 s", "in order of time"
    assert len(json.dumps(figures)) < 100_000


@pytest.mark.ci
def test_plotly_takes_every_chart(tmp_path: Path) -> None:
    from plotly.graph_objects import Figure

    job_in(tmp_path, "replica=1:kill@1s,back=1s", "replica=0:pause@3s,back=2s")
    write_report(str(tmp_path))
    figures = read(tmp_path).figures
    assert figures.keys() == {"whole", "failures", "replicas"}
    for figure in figures.values():
        plain = json.loads(re.sub(r"var\(--[\w-]+\)", "#123456", json.dumps(figure)))
        Figure(data=plain["data"], layout=plain["layout"])


def test_stale_files_in_the_directory_are_not_shown(tmp_path: Path) -> None:
    (tmp_path / "report.html").write_text("of a run of emucoll")
    job_in(tmp_path)
    assert [file.name for file in tmp_path.iterdir()] == ["result.json"]


@pytest.mark.parametrize(
    ("replicas", "text"),
    [([], ""), ([3], "3"), ([0, 1], "0, 1"), ([0, 1, 2, 3, 5, 7, 8, 9], "0–3, 5, 7–9")],
)
def test_members_are_formatted_as_ranges(replicas: list[int], text: str) -> None:
    assert format_members([str(replica) for replica in replicas]) == text
