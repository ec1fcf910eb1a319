"""The page about what a directory holds: which sections there are, that text stays text, that every
chart is one that plotly takes, and what is refused.
"""

import json
import re
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

from emucoll.errors import UsageError
from emucoll.harness.cli.html_report.build import write_report
from emucoll.harness.report.html.sections import verdict_section
from emucoll.harness.report.model import Labelled, Text
from emucoll.harness.results.codec import to_json
from emucoll.harness.results.failures import failure_result
from emucoll.harness.results.file_names import RECORDING_FILE
from emucoll.harness.results.recording import pack_recording
from emucoll.harness.results.schema import BringUp, RunResult, RunWarning
from emucoll.harness.results.spans import Recording
from emucoll.harness.results.storage import save
from emucoll.harness.runtime.failure.accept_queues import QUEUE_WARNING
from emucoll.harness.runtime.report.build import build_report
from emucoll.harness.scaling.estimate.schema import PathSegment
from emucoll.harness.scaling.profile.samples import RoleSamples, Samples, save_samples
from emucoll.harness.scaling.profile.schema import Finding, GrowthFigure, ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec
from tests.unit.report.text.results import failed_run, gather, phase, whole_run

NASTY = "</script><script>alert(1)</script><b>&amp;\x00\udcff var(--text)"


def run_in(directory: Path, result: RunResult, recorded: bool = True) -> Path:
    """A directory as `emucoll run --out` leaves it."""
    save(result, {}, directory)
    if recorded:
        names = ["bootstrap", "bootstrap.ring", NASTY.replace("\udcff", "").replace("\0", "")]
        count = 50
        recording = Recording(
            names,
            np.repeat(np.arange(count, dtype=np.int32), 3),
            np.tile(np.array([1, 0, 2], np.uint16), count),
            np.full(3 * count, -1, np.int32),
            np.tile([0.5, 0.0, 2.0], count) + 0.01 * np.repeat(np.arange(count), 3),
            np.tile([1.5, 2.0, 3.0], count) + 0.01 * np.repeat(np.arange(count), 3),
            {
                "store": {
                    "t": np.array([0.0, 0.1, 0.1, 0.3]),
                    "cpu_s": np.array([0.0, 0.05, 0.05, 0.2]),
                    "requests": np.array([0.0, 10.0, 10.0, 20.0]),
                    "accept_queue": np.array([0.0, 4.0, 3.0, 0.0]),
                },
                "worker 0": {"t": np.array([0.0, 0.2]), "formed": np.array([0.0, 30.0])},
                "worker 1": {"t": np.array([0.1, 0.3]), "formed": np.array([0.0, 20.0])},
            },
        )
        (directory / RECORDING_FILE).write_bytes(pack_recording(recording))
    return directory


def growing(entity: str, phase: str, law: str, exponent: float, **more: Any) -> GrowthFigure:
    sizes = [16, 32, 64, 128, 256]
    told = {
        "entity": entity,
        "phase": phase,
        "resource": "cpu",
        "kind": "measured",
        "unit": "s",
        "sizes": sizes,
        "values": [1e-4 * n**exponent for n in sizes],
        "law": law,
        "exponent": exponent,
        "low": exponent - 0.1,
        "high": exponent + 0.1,
        "at_target": 1e-4 * 2048.0**exponent,
    }
    return GrowthFigure(**{**told, **more})


def profile_in(directory: Path, **changes: Any) -> Path:
    """A directory as `emucoll profile --out` leaves it, with samples."""
    finding = Finding(
        entity="rank",
        phase="bootstrap.delay",
        resource="wait",
        law="n",
        exponent=1.0,
        low=0.9,
        high=1.1,
        share_at_target=0.6,
        at_target=2.0,
        kind="simulated",
        text=f"the stagger {NASTY}",
    )
    memory = {"phase": "all", "resource": "memory", "kind": "measured", "share_at_target": None}
    played = {"kind": "simulated", "resource": "wait", "simulated_at_target": True}
    result = ProfileResult(
        kind="measured",
        spec=ProfileSpec(n=(16, 32, 64, 128, 256), target=2048, plan="nccl-2.22.3"),
        ok=True,
        verdict=finding,
        findings=[finding, msgspec.structs.replace(finding, **memory)],
        figures=[
            growing("rank", "bootstrap.delay", "n", 1.0, **played),
            growing("root", "serve", "n²", 2.0),
            growing("rank", "all", "constant", 0.0, resource="memory", unit="B"),
            growing("rank", "", "n²", 2.0, function="hot (mine.py:3)"),
        ],
        critical_path=[
            PathSegment(
                who="rank 9", phase="bootstrap.delay", what="sleep", from_s=0.0, until_s=2.0
            ),
            PathSegment(who="root 0", phase="serve", what=NASTY, from_s=2.0, until_s=2.5),
        ],
        total_at_target_s=2.5,
        whole_at_target_s=2.5,
        cluster="a cluster",
        warnings=[RunWarning(code="projected", text="…")],
    )
    directory.mkdir(exist_ok=True)
    changed = msgspec.structs.replace(result, **changes)
    (directory / "result.json").write_bytes(to_json(changed))
    stacks = [["main (mine.py:1)", "hot (mine.py:3)"], ["main (mine.py:1)", NASTY]]
    sampled = [
        RoleSamples(role=role, n=n, bring_ups=2, every_s=0.01, stacks=stacks, counts=[n, 500])
        for role in ("rank", "root")
        for n in (128, 256)
    ]
    save_samples(msgspec.convert(_plain(sampled), Samples), str(directory))
    return directory


def _plain(sampled: list[RoleSamples]) -> dict[str, Any]:
    """What a file can hold of them."""
    text = json.dumps([msgspec.to_builtins(samples) for samples in sampled])
    plain = json.loads(text.replace("\\udcff", "?"))
    return {"schema": "emucoll.samples/1", "sampled": plain}


class Read(HTMLParser):
    """What a browser would make of the page."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.words: list[str] = []
        self.scripts: list[str] = []
        self.figures: dict[str, Any] = {}
        self.loads: list[str] = []
        self.ids: list[str] = []
        self._of: str | None = None
        self._in_script = False
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        told = dict(attrs)
        self._in_script = tag == "script"
        self._of = told.get("data-of")
        if "id" in told:
            self.ids.append(str(told["id"]))
        for name in ("src", "href"):
            link = told.get(name) or "#"
            if not link.startswith(("#", "data:")):
                self.loads.append(link)

    def handle_endtag(self, tag: str) -> None:
        if tag == "script":
            self._in_script, self._of = False, None

    def handle_data(self, data: str) -> None:
        if self._of is not None:
            self.figures[self._of.removeprefix("chart-")] = json.loads(data)
        elif self._in_script:
            self.scripts.append(data)
        else:
            self.words.append(data)


def read(directory: Path) -> Read:
    from plotly.offline import get_plotlyjs

    text = (directory / "report.html").read_text(encoding="utf-8")
    page = Read(text.replace(get_plotlyjs(), "plotly"))  # 5 MB that are not ours to read
    assert text.count(get_plotlyjs()) == (1 if page.figures else 0)
    return page


def flame_bars(directory: Path, role: str) -> dict[str, float]:
    """Return the seconds of each bar in a role's flame graph, from the tooltips."""
    text = (directory / "report.html").read_text(encoding="utf-8")
    [svg] = re.findall(rf">{role}: [\d,]+ samples at .*?</svg>", text, re.DOTALL)
    return {name: float(seconds) for name, seconds in re.findall(r"<title>(.*?): (\S+) s, ", svg)}


def nasty_run() -> RunResult:
    """A run in which every text is one that markup could come from."""
    return msgspec.structs.replace(
        failed_run(),
        phases=[phase(NASTY, 1.0), phase("b", 0.5, within=NASTY)],
        warnings=[RunWarning(code=NASTY, text=NASTY)],
        error=msgspec.structs.replace(
            failed_run().error, what=NASTY, evidence=NASTY, cause=NASTY, next=NASTY, phase=NASTY
        ),
    )


@pytest.mark.parametrize("of", ["run", "profile"])
def test_every_section_is_there(tmp_path: Path, of: str) -> None:
    if of == "run":
        result = write_report(str(run_in(tmp_path, whole_run())))
        shown = ["verdict", "time", "ranks", "path", "servers", "counts", "environment"]
        missing = {"flames"}
        assert result.beside == []
    else:
        result = write_report(str(profile_in(tmp_path)))
        shown = ["verdict", "time", "flames", "path", "environment"]
        missing = {"ranks", "servers", "counts"}
        names = {Path(file).name for file in result.beside}
        assert names == {
            *("rank.svg", "rank.speedscope.json", "root.svg", "root.speedscope.json"),
        }
    assert result.sections == shown
    assert {note.what for note in result.missing} == missing
    page = read(tmp_path)
    assert [name for name in page.ids if not name.startswith("chart-")] == [*shown, "missing"]
    assert len(page.ids) == len(set(page.ids)), "an id stands there twice"
    assert result.file == str(tmp_path / "report.html")
    assert result.bytes == (tmp_path / "report.html").stat().st_size < 6_000_000
    assert page.loads == []


def test_a_profile_shows_a_run_of_its_largest_size(tmp_path: Path) -> None:
    run_in(profile_in(tmp_path) / "largest-run", whole_run())
    result = write_report(str(tmp_path))
    assert result.missing == []
    assert {"ranks", "servers", "counts"} < set(result.sections)
    assert [segment.who for segment in result.critical_path] == ["rank 9", "root 0"]
    text = "".join(read(tmp_path).words)
    assert "This section shows one run of 98,304 ranks on this machine." in text
    assert "At 2,048 ranks, the bottleneck is " in text
    assert "Time on the path by phase, 2.5 s in total" in text


@pytest.mark.parametrize("of", ["run", "failed", "profile"])
def test_markup_in_results_is_escaped(tmp_path: Path, of: str) -> None:
    if of == "profile":
        write_report(str(profile_in(tmp_path)))
    else:
        is_failed = of == "failed"
        result = nasty_run() if is_failed else whole_run()
        write_report(str(run_in(tmp_path, result, recorded=not is_failed)))
    page = read(tmp_path)
    flames = 2 if of == "profile" else 0
    assert len(page.scripts) == 2 + flames, "plotly, ours, and one in each flame graph"
    assert not [script for script in page.scripts if script.startswith("alert")]
    assert "<script>alert(1)</script>" in "".join(page.words) or of == "run"
    for name, figure in page.figures.items():
        assert "<script" not in json.dumps(figure), f"{name} would take it for markup"


@pytest.mark.ci
@pytest.mark.parametrize("of", ["run", "profile"])
def test_plotly_takes_every_chart(tmp_path: Path, of: str) -> None:
    from plotly.graph_objects import Figure

    write_report(str(run_in(tmp_path, whole_run()) if of == "run" else profile_in(tmp_path)))
    figures = read(tmp_path).figures
    assert figures.keys() >= (
        {"phases", "heat", "lanes", "path", "server-cpu", "accept-queue", "progress"}
        if of == "run"
        else {"stacked", "growth-seconds", "growth-bytes", "path"}
    )
    for name, figure in figures.items():
        assert figure["data"], name
        # A colour of ours is a variable's name, which the page looks up.
        text = re.sub(r"var\(--[\w-]+\)", "#123456", json.dumps(figure))
        plain = json.loads(text)
        Figure(data=plain["data"], layout=plain["layout"])


def test_emucolls_own_barrier_is_no_verdict(tmp_path: Path) -> None:
    phases = [
        phase("bootstrap", 9.0),
        phase("bootstrap.barrier", 6.0, within="bootstrap"),
        phase("bootstrap.ring", 3.0, within="bootstrap"),
    ]
    told = msgspec.structs.replace(whole_run(), phases=phases, mean_total_s=9.0)
    write_report(str(run_in(tmp_path, told, recorded=False)))
    text = " ".join(read(tmp_path).words)
    assert "longest phase was bootstrap.ring, with 3 s or 33% of a rank's time" in text
    assert "longest phase is chosen without bootstrap.barrier." in text


@pytest.mark.parametrize(
    ("steps", "says"),
    [
        ([98303], None),
        ([4], "ran only 4 of the AllGather's 98,303 steps"),
        ([98303, 4, 4], "ran only 4 of the longest AllGather's 98,303 steps"),
    ],
)
def test_the_verdict_says_when_only_some_steps_ran(steps: list[int], says: str | None) -> None:
    gathers = [gather("ring", count, 1.0, phase=f"gather-{i}") for i, count in enumerate(steps)]
    report = build_report(msgspec.structs.replace(whole_run(), allgathers=gathers))
    headline = verdict_section(report).blocks[0]
    assert isinstance(headline, Labelled)
    [lead] = headline.blocks
    assert isinstance(lead, Text) and lead.look == "lead"
    assert "steps" not in lead.text if says is None else says in lead.text


def test_work_of_several_bring_ups_says_whose_it_is(tmp_path: Path) -> None:
    """Servers count the requests of all of them, ranks those of the last."""
    one = BringUp(total_s=1.0, formation_s=0.5, mean_total_s=1.0, connections=2, retries=0, wrong=0)
    told = msgspec.structs.replace(whole_run(), restarts=[one] * 3)
    write_report(str(run_in(tmp_path, told, recorded=False)))
    text = " ".join(read(tmp_path).words)
    assert "describe the last start, except that the servers' work" in text


def test_a_full_accept_queue_is_part_of_the_verdict(tmp_path: Path) -> None:
    full = RunWarning(code=QUEUE_WARNING, text="The queue of the store was full.")
    result = msgspec.structs.replace(whole_run(), warnings=[full])
    assert write_report(str(run_in(tmp_path, result, recorded=False))).warnings == [full]
    text = " ".join(read(tmp_path).words)
    assert text.index(full.text) < text.index("mean total")


def test_rates_and_sums_are_those_of_the_samples(tmp_path: Path) -> None:
    write_report(str(run_in(tmp_path, whole_run())))
    figures = read(tmp_path).figures
    [cpu] = figures["server-cpu"]["data"]
    assert cpu["x"] == [0.0, 0.1, 0.3]
    assert cpu["y"] == pytest.approx([50, 75, 75])


def test_progress_is_drawn_from_the_times_of_the_ranks(tmp_path: Path) -> None:
    write_report(str(run_in(tmp_path, whole_run())))
    [done] = read(tmp_path).figures["progress"]["data"]
    assert done["y"][:-1] == list(range(51))
    assert done["x"][1:-1] == pytest.approx([3 + 0.01 * rank for rank in range(50)])


def test_the_single_ranks_begin_with_one_that_held_up_the_run(tmp_path: Path) -> None:
    written = write_report(str(run_in(tmp_path, whole_run())))
    rows = {row for trace in read(tmp_path).figures["lanes"]["data"] for row in trace["y"]}
    assert {segment.who for segment in written.critical_path} == {"rank 49"}
    assert "held up the run:<br>rank 49" in rows


def test_flame_widths_are_the_sampled_times(tmp_path: Path) -> None:
    write_report(str(profile_in(tmp_path)))
    assert flame_bars(tmp_path, "root")
    by_name = flame_bars(tmp_path, "rank")
    # 256 samples of 10 ms in 2 initializations
    assert by_name["hot (mine.py:3)"] == pytest.approx(256 * 0.01 / 2)
    [other] = [value for name, value in by_name.items() if "script" in name]
    assert other == pytest.approx(500 * 0.01 / 2)


def test_a_failed_run_is_reported_as_far_as_it_came(tmp_path: Path) -> None:
    result = write_report(str(run_in(tmp_path, failed_run(), recorded=False)))
    assert result.ok
    assert result.sections == ["verdict", "environment"]
    text = " ".join(read(tmp_path).words)
    for told in ("deadline of 10 s reached", "rank 7 never started", "run again without"):
        assert told in text
    assert all(note.next for note in result.missing)


def test_a_page_without_a_chart_is_small(tmp_path: Path) -> None:
    result = write_report(str(run_in(tmp_path, failed_run(), recorded=False)))
    assert read(tmp_path).figures == {}
    assert result.bytes is not None and result.bytes < 30_000


def test_a_run_that_failed_before_it_started_is_reported(tmp_path: Path) -> None:
    save(failure_result("nothing ran", next="something else"), {}, tmp_path)
    assert write_report(str(tmp_path)).sections == ["verdict", "environment"]
    assert "nothing ran" in " ".join(read(tmp_path).words)


def test_a_profile_that_failed_is_reported(tmp_path: Path) -> None:
    error = failure_result("no").error
    profile_in(
        tmp_path, verdict=None, findings=[], figures=[], critical_path=[], ok=False, error=error
    )
    result = write_report(str(tmp_path))
    assert result.sections == ["verdict", "flames", "environment"]


def test_out_chooses_the_file(tmp_path: Path) -> None:
    """And then it is alone: the directory may be somebody else's."""
    out = tmp_path / "deep" / "page.html"
    directory = profile_in(tmp_path / "profile")
    before = sorted(directory.iterdir())
    result = write_report(str(directory), str(out))
    assert (result.file, result.beside) == (str(out), [])
    assert out.stat().st_size == result.bytes
    assert sorted(directory.iterdir()) == before
    assert list(out.parent.iterdir()) == [out]


def test_an_extrapolated_target_gets_no_marker(tmp_path: Path) -> None:
    """Its bar says so, and a dashed line leads to where it would be."""
    sizes = {"simulated_at_target": False, "kind": "simulated", "resource": "wait"}
    figures = [growing("rank", "bootstrap.delay", "n", 1.0, **sizes)]
    write_report(str(profile_in(tmp_path, figures=figures)))
    charts = read(tmp_path).figures
    assert charts["stacked"]["data"][0]["y"][-2:] == ["256", "2,048<br>(projected)"]
    points, law = charts["growth-seconds"]["data"]
    assert (points["mode"], max(points["x"])) == ("lines+markers", 256)
    assert (law["mode"], law["line"]["dash"], max(law["x"])) == ("lines", "dash", 2048)


@pytest.mark.parametrize(
    ("changes", "why", "next"),
    [
        ({}, "No stacks were sampled", "emucoll profile … --out"),
        (
            {"warnings": [RunWarning(code="not-sampled", text="may not look: run as root")]},
            "may not look: run as root",
            "Fix that, and then run",
        ),
        (
            {"spec": ProfileSpec(n=(16, 32, 64, 128, 256), target=2048, sample=False)},
            "Sampling was turned off",
            "without --no-sample",
        ),
    ],
)
def test_why_there_are_no_flames(
    tmp_path: Path, changes: dict[str, Any], why: str, next: str
) -> None:
    (profile_in(tmp_path, **changes) / "samples.json").unlink()
    missing = {note.what: note for note in write_report(str(tmp_path)).missing}["flames"]
    assert why in missing.why
    assert next in missing.next


@pytest.mark.parametrize(
    ("files", "says"),
    [
        (None, "does not exist. To save a result there, add `--out DIR`"),
        ({}, "has no result.json (it is empty). To save a result"),
        ({"ranks.npz": b""}, "has no result.json (it holds ranks.npz). To save a result"),
        ({"result.json": b"{"}, "is truncated, or is not a result of emucoll"),
        ({"result.json": b"[1]"}, "is truncated, or is not a result of emucoll"),
        ({"result.json": b"\xff"}, "is truncated, or is not a result of emucoll"),
        ({"result.json": b'{"schema": "emucoll.run/0"}'}, "type emucoll.run/0, for which"),
        ({"result.json": b'{"schema": "x\\u001b"}'}, "type x\\x1b, for which"),
        ({"result.json": b'{"schema": "emucoll.run/1"}'}, "does not have the fields that"),
        ({"result.json": b'{"schema": "emucoll.ett/1"}'}, "does not have the fields that"),
        ({"result.json": b'{"schema": "emucoll.doctor/1"}'}, "has reports for emucoll.run/1, "),
    ],
)
def test_directories_without_a_result_are_usage_errors(
    tmp_path: Path, files: dict[str, bytes] | None, says: str
) -> None:
    directory = tmp_path / "d"
    if files is not None:
        directory.mkdir()
        for name, data in files.items():
            (directory / name).write_bytes(data)
    with pytest.raises(UsageError) as refused:
        write_report(str(directory))
    assert says.replace("DIR", str(directory)) in str(refused.value)
    assert not (directory / "report.html").exists()


def test_a_file_is_no_directory(tmp_path: Path) -> None:
    (tmp_path / "f").touch()
    with pytest.raises(UsageError, match="is not a directory"):
        write_report(str(tmp_path / "f"))


@pytest.mark.parametrize("name", ["recording.npz", "samples.json"])
@pytest.mark.parametrize("data", [b"", b"PK\x03\x04 cut", b'{"schema": "emucoll.samples/1"'])
def test_a_damaged_file_is_a_usage_error_that_names_the_command(
    tmp_path: Path, name: str, data: bytes
) -> None:
    profile_in(tmp_path)
    (tmp_path / name).write_bytes(data)
    with pytest.raises(UsageError, match=f"{name}.*\n.*(--out|remove)"):
        write_report(str(tmp_path))


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("rank", np.zeros(7, np.int32)),
        ("rank", np.full(150, -1, np.int32)),
        ("rank", np.full(150, 98304, np.int32)),
        ("phase", np.full(150, 3, np.uint16)),
        ("end", np.full(150, np.nan)),
    ],
)
def test_arrays_that_do_not_belong_together_are_damage(
    tmp_path: Path, name: str, values: np.ndarray[Any, Any]
) -> None:
    run_in(tmp_path, whole_run())
    with (tmp_path / "recording.npz").open("rb") as file, np.load(file) as packed:
        arrays = {name: packed[name] for name in packed.files}
    arrays[name] = values
    np.savez(tmp_path / "recording.npz", **arrays)
    with pytest.raises(UsageError, match=r"recording\.npz"):
        write_report(str(tmp_path))
