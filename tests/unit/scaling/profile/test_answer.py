"""The short answer of a profile."""

import pytest
from msgspec.structs import replace

from emucoll.harness.results.schema import RunWarning
from emucoll.harness.scaling.profile import known_bottlenecks as known
from emucoll.harness.scaling.profile.answer import describe_growth, render_short_profile
from emucoll.harness.scaling.profile.explanations import explain
from emucoll.harness.scaling.profile.schema import Finding, ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.plans import PLANS
from tests.cli.test_answers import by_label

STAGGER = Finding(
    entity="rank",
    phase="bootstrap.delay",
    resource="wait",
    kind="simulated",
    law="n",
    at_target=98.3,
    share_at_target=0.51,
    location="nccl.py:80",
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


def test_it_names_the_bottleneck_its_remedy_and_what_overtakes_it() -> None:
    answer = by_label(render_short_profile(PROFILE))
    assert next(iter(answer)) == "verdict"
    for fact in ("98,304 ranks", "bootstrap.delay", "grows as n,", "98.3 s (simulated)", "51%"):
        assert fact in answer["verdict"]
    assert "nccl.py:80" in answer["code"] and "NCCL 2.23" in answer["remedy"]
    assert "phase check will overtake it" in answer["later"] and "n²" in answer["later"]
    assert answer["WARNING"] == "Text. [not-sampled]" and "1 routine warning" in answer["more"]


def test_a_line_at_a_target_that_was_not_simulated() -> None:
    line = replace(
        STAGGER,
        phase="program.get",
        resource="requests",
        at_target=1e6,
        location="mine.py:5",
        text="amounts. See mine.py:5: store.get(key)",
    )
    warnings = [RunWarning(code="target-not-played", text="")]
    answer = by_label(render_short_profile(replace(PROFILE, verdict=line, warnings=warnings)))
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


def test_every_known_bottleneck_is_explained() -> None:
    bottlenecks = [value for value in vars(known).values() if isinstance(value, known.Bottleneck)]
    bottlenecks += known.SUPERLINEAR_TRAFFIC.values()
    bottlenecks += [known.ring_bottleneck(plan.gathers, 4096) for plan in PLANS.values()]
    assert all(explain(bottleneck.fix) for bottleneck in bottlenecks)
