"""The verdict of a profile, and the texts of its findings."""

import pytest
from msgspec.structs import replace

from emucoll.harness.report.text import render_full, render_summary
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.scaling.estimate.schema import SizeRun
from emucoll.harness.scaling.profile import known_bottlenecks as known
from emucoll.harness.scaling.profile.report import build_report
from emucoll.harness.scaling.profile.schema import Experiment, Finding, GrowthFigure, ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.scaling.profile.wording import Wording, describe_growth

STAGGER = Finding(
    entity="rank",
    phase="bootstrap.delay",
    resource="wait",
    kind="simulated",
    law="n",
    at_target=98.3,
    share_at_target=0.51,
    location="nccl.py:80",
    largest_size=128,
    at_largest_size=0.127,
    share=0.4,
    cause=known.STAGGER.cause,
    known_fix=known.STAGGER.fix,
    text="",
)
PROFILE = ProfileResult(
    ok=True,
    spec=ProfileSpec(n=(64, 128), target=98304, plan="nccl-2.22.3"),
    verdict=STAGGER,
    fastest_growing=replace(STAGGER, phase="check", resource="cpu", law="n²", share_at_target=0.2),
    total_at_target_s=200.0,
    whole_at_target_s=200.0,
    warnings=[RunWarning(code=code, text="text") for code in ("projected", "not-sampled")],
)


def verdict_of(result: ProfileResult) -> dict[str, str]:
    """Return the statements by their labels. One without a label continues the one before."""
    texts: dict[str, str] = {}
    label = ""
    for statement in build_report(result).verdict:
        label = statement.label or label
        texts[label] = f"{texts.get(label, '')} {statement.text}".lstrip()
    return texts


def test_it_names_the_bottleneck_its_remedy_and_what_overtakes_it() -> None:
    answer = verdict_of(PROFILE)
    assert next(iter(answer)) == "verdict"
    for fact in ("98,304 ranks", "bootstrap.delay", "grows as n,", "98.3 s (simulated)", "51%"):
        assert fact in answer["verdict"]
    assert "At 128 ranks, it is 127 ms (40%)." in answer["verdict"]
    assert "nccl.py:80" in answer["code"] and "NCCL 2.23" in answer["remedy"]
    assert "instead be the CPU time of each rank" in answer["later"] and "n²" in answer["later"]
    summary = render_summary(build_report(PROFILE))
    assert "WARNING  Text. [not-sampled]" in summary and "1 routine warning" in summary


def test_the_texts_of_findings_are_the_sentences_of_the_verdict() -> None:
    other = replace(STAGGER, phase="rest", cause=None, known_fix=None)
    result = replace(PROFILE, findings=[STAGGER, other])
    assert result.spec is not None
    Wording(result, result.spec).fill_in_texts()
    answer = verdict_of(result)
    assert result.verdict == result.findings[0] and result.fastest_growing is not None
    sentences = (answer[label] for label in ("verdict", "cause", "remedy", "code"))
    assert result.findings[0].text == " ".join(sentences)
    assert result.fastest_growing.text.startswith(answer["later"].partition(" The code")[0])
    assert result.findings[1].text.startswith("At 98,304 ranks, another cost is ")


def test_a_finding_of_an_earlier_release_keeps_its_own_text() -> None:
    stored = replace(STAGGER, largest_size=None, cause=None, text="fixed stagger: 0.127 s at 128")
    answer = verdict_of(replace(PROFILE, verdict=stored))
    assert "98.3 s (simulated)" in answer["verdict"] and answer["details"] == stored.text


def test_a_pipe_has_a_row_for_each_finding_and_ends_with_the_verdict() -> None:
    figure = GrowthFigure(
        entity="rank", phase="rest", resource="cpu", kind="measured", unit="s", law="n",
        sizes=[64], values=[1.0],
    )  # fmt: skip
    text = render_full(build_report(replace(PROFILE, findings=[STAGGER], figures=[figure])))
    (row,) = (line for line in text.splitlines() if not line.startswith("#"))
    assert row.split() == "rank bootstrap.delay wait n - 98.3 s - 51.0% simulated".split()  # noqa: SIM905
    assert text.index(row) < text.index("# verdict  At 98,304 ranks")


def test_a_line_at_a_target_that_was_not_simulated() -> None:
    line = replace(
        STAGGER,
        phase="program.get",
        resource="requests",
        at_target=1e6,
        location="mine.py:5",
        source_line="store.get(key)",
        time_at_target_s=102.0,
    )
    warnings = [RunWarning(code="target-not-played", text="")]
    answer = verdict_of(replace(PROFILE, verdict=line, warnings=warnings))
    assert "1,000,000 (projected). That takes 102 s" in answer["verdict"]
    assert answer["code"].endswith("mine.py:5: store.get(key)")
    assert "(projected)" in answer["time"]


@pytest.mark.parametrize(
    ("laws", "exponent", "words"),
    [
        (["n", "n log n"], 1.1, "grows as n or n log n"),
        (["constant"], 0.0, "is constant"),
        (["none fits"], 1.32, "grows roughly as n^1.3"),
        (["not enough sizes"], None, "grows at an unknown rate"),
    ],
)
def test_growth_in_words(laws: list[str], exponent: float | None, words: str) -> None:
    assert describe_growth(replace(STAGGER, laws=laws, exponent=exponent)) == words


@pytest.mark.parametrize(
    ("phase", "words"),
    [
        ("formation.form", "in the formation of the ring."),
        ("algorithm.connect_peers", "in the set-up of the connections to peers."),
        ("algorithm.sendrecv", "in the algorithm's calls of sendrecv."),
        ("program.form", "in the program's calls of form."),
    ],
)
def test_only_operations_that_users_call_are_named(phase: str, words: str) -> None:
    result = replace(PROFILE, verdict=replace(STAGGER, phase=phase))
    assert words in verdict_of(result)["verdict"]


@pytest.mark.parametrize(
    ("without_s", "outcome"),
    [
        (1.5, "256 ranks again without this cost, and they started in 1.5 s instead of 2 s."),
        (
            1.95,
            "No run has confirmed a saving, since the experiment had only 256 ranks, where the "
            "cost hardly matters.",
        ),
    ],
)
def test_the_saving_at_the_target_comes_before_the_small_experiment(
    without_s: float, outcome: str
) -> None:
    experiment = Experiment(n=256, with_s=2.0, without_s=without_s)
    saves_s = 90.0 if without_s < 1.9 else None
    result = replace(PROFILE, verdict=replace(STAGGER, experiment=experiment, saves_s=saves_s))
    text = verdict_of(result)["saving"]
    claim = "At 98,304 ranks, removing this cost would save 90 s (projected)."
    assert text.startswith(claim) == (saves_s is not None)
    assert text.endswith(outcome)


def test_the_header_lists_the_sizes_that_the_verdict_counts() -> None:
    assert PROFILE.spec is not None
    spec = replace(PROFILE.spec, chooses_sizes=True)
    result = replace(PROFILE, spec=spec, simulated_sizes=[20, 64, 128])
    assert "3 sizes from 20 to 128 ranks" in verdict_of(result)["ran"]
    assert "The sizes were 20, 64, 128 ranks." in render_full(build_report(result))


def test_a_size_that_only_a_few_ranks_ran_is_explained() -> None:
    timed = replace(STAGGER, kind="measured", resource="cpu", largest_size=65536)
    stopped = SizeRun(n=98304, outcome="too-slow", reason="It took too long.")
    result = replace(PROFILE, findings=[timed], simulated_sizes=[64, 256], target_run=stopped)
    assert "a few ranks of larger jobs, up to 65,536 ranks." in verdict_of(result)["ran"]
    finished = replace(result, target_run=SizeRun(n=98304, outcome="finished"))
    small = replace(result, findings=[replace(timed, largest_size=256)])
    assert all("a few ranks" not in verdict_of(other)["ran"] for other in (finished, small))
