"""A check for CI servers: JUnit that any XML parser reads, whatever files and runs are called, and
Markdown in which names stay names.
"""

from xml.etree import ElementTree

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from emucoll.harness.formatting import printable
from emucoll.harness.results.schema import RunError, RunWarning
from emucoll.harness.scaling.check.answer import render_short_check
from emucoll.harness.scaling.check.report import (
    render_annotations,
    render_check,
    render_check_markdown,
    render_junit,
)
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
    text = render_check_markdown(checked("a.toml", gate("<b>own:ring|</b> `x`\n| y")))
    assert "<b>" not in text
    rows = [line for line in text.splitlines() if line.startswith("|")]
    assert {line.count("|") for line in rows} == {9}


def test_no_control_character_reaches_a_terminal() -> None:
    result = checked("a.toml", gate("\x1b[31mred\n::error::x"))
    for text in (render_check(result), render_annotations(result)):
        assert "\x1b" not in text
        assert not [line for line in text.splitlines() if line.startswith("::error::")]


@pytest.mark.parametrize(
    ("verdict", "sentence", "advice"),
    [
        ("pass", "PASSED The change passes all 2 gates.", None),
        ("fail", "FAILED The change fails 1 of 2 gates.", "a new baseline with --update."),
        ("inconclusive", "too noisy to decide 1 of 2 gates.", "--inconclusive fail."),
    ],
)
def test_a_terminal_gets_the_verdict_as_a_sentence(
    verdict: CheckVerdict, sentence: str, advice: str | None
) -> None:
    result = checked("a.toml", gate("a", verdict), gate("b", "pass"))
    result.ok, result.verdict = verdict == "pass", verdict
    words = " ".join(render_short_check(result, show_passed=False, has_baseline=True).split())
    assert sentence in words
    assert " next " not in words if advice is None else words.endswith(advice)
