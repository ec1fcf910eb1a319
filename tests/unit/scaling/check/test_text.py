"""A check for CI servers: JUnit that any XML parser reads, whatever files and runs are called, and
Markdown in which names stay names.
"""

from xml.etree import ElementTree

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from emucoll.harness.formatting import printable
from emucoll.harness.report.markdown import render_markdown
from emucoll.harness.report.text import render_full
from emucoll.harness.results.schema import RunError, RunWarning
from emucoll.harness.scaling.check.explain.ci_formats import render_annotations, render_junit
from emucoll.harness.scaling.check.explain.report import build_report
from emucoll.harness.scaling.check.explain.verdict import explain_verdict
from emucoll.harness.scaling.check.schema import CheckResult, CheckVerdict, GateResult
from emucoll.harness.scaling.check.spec import CheckSpec, GateKind

VERDICTS: list[CheckVerdict] = ["pass", "fail", "inconclusive"]


def gate(
    of: str, verdict: CheckVerdict = "fail", kind: GateKind = "exact", bound: float = 1.0
) -> GateResult:
    return GateResult(
        name=f"ranks.messages of {of}",
        kind=kind,
        verdict=verdict,
        metric="ranks.messages",
        of=of,
        nranks=64,
        base=1.0,
        candidate=2.0,
        bound=bound,
        note=of,
    )


def checked(file: str, *gates: GateResult) -> CheckResult:
    spec = CheckSpec(file=file, runs=(), gates=())
    warning = RunWarning(code="dirty", text=file)
    return CheckResult(ok=True, spec=spec, verdict="fail", gates=list(gates), warnings=[warning])


@pytest.mark.ci
@settings(max_examples=25)
@given(st.text(), st.lists(st.tuples(st.text(max_size=3), st.sampled_from(VERDICTS)), max_size=5))
@example("checks/a\x01b\x1b[31m\udcff.toml", [("<&\x00\n\ufffe", "fail"), ("x", "pass")])
def test_junit_is_xml_whatever_is_in_it(file: str, told: list[tuple[str, CheckVerdict]]) -> None:
    gates = [gate(of, verdict) for of, verdict in told]
    suite = ElementTree.fromstring(render_junit(checked(file, *gates)))
    assert suite.attrib["name"] == printable(f"emucoll check {file}".strip())
    cases = suite.findall("testcase")
    assert len(cases) == len(gates)
    assert len({(case.attrib["classname"], case.attrib["name"]) for case in cases}) == len(gates)
    for case, (of, verdict) in zip(cases, told, strict=True):
        assert printable(" ".join(of.split())) in case.attrib["name"]
        if verdict == "pass":
            assert len(case) == 0
            continue
        assert case[0].tag == {"fail": "failure", "inconclusive": "skipped"}[verdict]
        assert case[0].text == case[0].attrib["message"] != ""


def test_junit_declares_its_encoding() -> None:
    document = render_junit(checked("größe.toml", gate("n²")))
    assert document.startswith(b"<?xml version='1.0' encoding='utf-8'?>")


def test_a_gate_keeps_its_name_whatever_the_verdicts_are() -> None:
    """Of two gates on one metric the one that allows less comes first."""

    def names(*gates: GateResult) -> dict[str, str]:
        cases = ElementTree.fromstring(render_junit(checked("a.toml", *gates)))
        return {case.attrib["name"]: case[0].tag if len(case) else "" for case in cases}

    strict, loose = gate("ring", "fail", bound=9.0), gate("ring", "pass", bound=10.0)
    name = "ranks.messages of ring"
    assert names(strict, loose) == names(loose, strict) == {name: "failure", f"{name} (2)": ""}


def test_an_error_is_text_too() -> None:
    result = CheckResult(ok=False, error=RunError(what="no \x07 such\nfile"))
    [case] = ElementTree.fromstring(render_junit(result))
    assert case[0].text == case[0].attrib["message"] == r"no \x07 such file"


def test_names_are_names_in_markdown() -> None:
    text = render_markdown(build_report(checked("a.toml", gate("<b>own:ring|</b> `x`\n| y"))))
    assert "<b>" not in text
    rows = [line for line in text.splitlines() if line.startswith("|")]
    assert {line.count("|") for line in rows} == {9}


def test_no_control_character_reaches_a_terminal() -> None:
    odd = gate("\x1b[31mred\n::error::x")
    result = checked("a.toml", odd, *[replace(odd, location=odd.of)] * 2)
    for text in (render_full(build_report(result)), render_annotations(result)):
        assert "\x1b" not in text
        assert not [line for line in text.splitlines() if line.startswith("::error::")]


@pytest.mark.parametrize(
    ("verdicts", "label", "sentence", "advice"),
    [
        (["pass", "pass"], "PASSED", "All 2 gates passed.", ""),
        (["fail", "pass"], "FAILED", "1 of 2 gates failed.", "a new baseline with --update."),
        (
            ["fail", "fail", "inconclusive", "pass", "pass"],
            "FAILED",
            "2 of 5 gates failed. One more was too noisy to decide.",
            "a new baseline with --update.",
        ),
        (
            ["inconclusive", "pass"],
            "UNCLEAR",
            "No gate failed, but 1 of 2 gates was too noisy to decide.",
            "--inconclusive fail.",
        ),
    ],
)
def test_every_output_has_the_same_verdict(
    verdicts: list[CheckVerdict], label: str, sentence: str, advice: str
) -> None:
    result = checked("a.toml", *(gate(f"runs {i}", verdict) for i, verdict in enumerate(verdicts)))
    result.verdict, result.base = verdicts[0], "the baseline"
    if result.verdict != "pass":
        result.ok, result.error = False, explain_verdict(result, has_baseline=True)
        assert result.error.what == sentence
        assert result.error.evidence is not None
        assert result.error.evidence in render_annotations(result)
        assert result.error.evidence in render_junit(result).decode()
    report = build_report(result)
    piped = render_full(report)
    assert all(line.startswith("#") for line in piped.splitlines())
    words = " ".join(piped.replace("#", "").split())
    assert f"{label} {sentence}" in words
    assert words.endswith(advice) if advice else " next " not in words
    assert f"**{label}**: {sentence}\n" in render_markdown(report)


def test_a_check_that_could_not_be_made_does_not_look_like_a_failed_gate() -> None:
    error = RunError(what="main does not build", evidence="init.cc:7: error")
    text = render_markdown(build_report(CheckResult(ok=False, error=error)))
    assert text.startswith("❔") and "FAILED" not in text
    assert "main does not build" in text and "init.cc:7: error" in text


def test_a_failure_without_a_base_is_not_called_a_regression() -> None:
    result = checked("a.toml", gate("runs"))
    result.verdict = "fail"
    advice = explain_verdict(result, has_baseline=False).next
    assert advice == "Fix what made the gates fail. If a limit is too strict, raise it in a.toml."


def test_a_line_that_fails_several_gates_is_explained_once() -> None:
    counted = replace(gate("job"), location="job.py:7", note="It sends more: wait(key)")
    law = replace(counted, kind="law", bound="n", note="It grows as n²: wait(key)")
    target = replace(counted, kind="projection", metric="target.waiting_s", unit="s")
    target = replace(target, candidate=222_620.0, ratio=222_620.0, note="Use add: wait(key)")
    elsewhere = replace(gate("job"), location="job.py:9", note="It connects: connect()")
    result = checked("a.toml", counted, elsewhere, law, target, gate("one"), gate("another"))
    report, annotations = build_report(result), render_annotations(result)
    for text in (render_full(report), render_markdown(report), annotations):
        words = " ".join(text.replace("# ", "").split())
        words = words.replace("`", "")  # Markdown shows the location as code
        assert "job.py:7 fails 3 gates, on ranks.messages and target.waiting_s. Use add" in words
        assert (words.count("wait(key)"), words.count("connect()")) == (1, 1)
        assert "61.8 h" in words and "e+0" not in words
    assert annotations.count("::error") == len(annotations.splitlines()) == 4
    junit = render_junit(result).decode()
    assert junit.count("<failure") == 6 and "the candidate has 61.8 h" in junit
    # Without a profile, the growth says most.
    assert "It grows as n²" in render_annotations(checked("a.toml", counted, law))
