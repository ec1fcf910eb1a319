"""The verdict, the tables and the charts of a script's profile."""

from msgspec.structs import replace

from emucoll.harness.formatting import (
    format_duration,
    format_or_dash,
    format_quantity,
    format_size,
    join_words,
    pluralize,
)
from emucoll.harness.report.model import Statement, Table
from emucoll.harness.scaling.profile.schema import UNITS, Finding, ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.scaling.profile.tables import format_exponent, format_growth
from emucoll.harness.scaling.profile.verdict import describe_sizes
from emucoll.harness.scaling.profile.wording import Wording

_CHARTS = {"s": "Time by line", "B": "A rank's memory by line"}
_PURPOSES = {
    "cpu": "of CPU time",
    "wait": "for the network and the store",
    "memory": "of host memory",
    "gpu-memory": "of GPU memory",
}
_MAX_SERIES = 12
_NOTHING_GROWS = "Nothing in the script grows enough to matter at {:,} ranks."


def _format_amount(finding: Finding) -> str:
    is_time = UNITS.get(finding.resource) == "s"
    return (format_duration if is_time else format_size)(finding.at_target or 0.0)


class ScriptWording(Wording):
    """Words the findings about a script's lines."""

    interval = "between {} and {}"

    def name(self, finding: Finding) -> str:
        """Return the resource, who uses it, and the line."""
        owner = "a rank" if finding.entity == "rank" else finding.entity
        subject = {
            "cpu": f"the CPU time of {owner}",
            "wait": "the time that the job waits for the network and the store",
            "memory": f"the host memory of {owner}",
            "gpu-memory": f"the GPU memory of {owner}",
        }.get(finding.resource, finding.resource)
        return f"{subject} at {finding.location}"

    def bottleneck_statements(self) -> list[Statement]:
        """Return the worst line, and also the worst for time or for memory if that is another."""
        result = self.result
        if (verdict := result.verdict) is None and result.ok:
            return [Statement("verdict", _NOTHING_GROWS.format(self.spec.target))]
        if verdict is None:
            return [Statement("verdict", "The sizes that finished do not show a bottleneck.")]
        statements = super().bottleneck_statements()
        for unit in _CHARTS:
            findings = [each for each in result.findings if UNITS.get(each.resource) == unit]
            worst = max(findings, key=lambda each: each.at_target or 0.0, default=verdict)
            if worst.location != verdict.location and worst != self.rival:
                statements.append(Statement("also", self.summarize(worst)))
                statements += [statement._replace(label="") for statement in self.locate(worst)]
        return statements

    def summarize(self, finding: Finding) -> str:
        """Add to the bottleneck what else its line takes, since all of that has ranked it."""
        others = [
            f"{_format_amount(each)} {_PURPOSES.get(each.resource, each.resource)}"
            for each in self.result.findings
            if each.location == finding.location and each.resource != finding.resource
        ]
        text = super().summarize(finding)
        if finding != self.result.verdict or not others:
            return text
        return f"{text} At the target, this line also takes {join_words(others)}."

    def _prove(self, finding: Finding) -> list[Statement]:
        """Return nothing, since a script cannot run without one of its lines."""
        return []

    def _warn_of_memory(self, verdict: Finding) -> list[Statement]:
        """Return nothing, since `bottleneck_statements` gives the whole finding."""
        return []

    def _basis(self, finding: Finding) -> str:
        if finding.largest_size == self.spec.target:
            return finding.kind
        return super()._basis(replace(finding, kind="measured"))

    def _describe_largest_size(self, finding: Finding) -> str | None:
        is_target = finding.largest_size == self.spec.target
        return None if is_target else super()._describe_largest_size(finding)


def script_verdict(result: ProfileResult, spec: ProfileSpec) -> list[Statement]:
    """Return the verdict about a script."""
    statements = ScriptWording(result, spec).bottleneck_statements()
    if (script := result.script) is None:
        return statements
    has_run_target = spec.target in spec.n
    if (total_s := result.total_at_target_s) is not None:
        basis = "simulated, with the CPU time that was measured here"
        text = (
            f"The total time for {spec.target:,} ranks on {spec.cluster} is "
            f"{format_duration(total_s)} ({basis if has_run_target else 'projected'})."
        )
        statements.append(Statement("time", text))
    ran = (
        f"emucoll ran {spec.label} with PyTorch {script.torch_version} at {describe_sizes(spec)}. "
        f"The largest job had {pluralize(len(script.real_ranks), 'real rank')}."
    )
    return [*statements, Statement("ran", ran)]


def script_tables(result: ProfileResult, spec: ProfileSpec) -> list[Table | None]:
    """Return the findings, and each line's amount at each size."""
    findings = [
        (
            *(finding.location, finding.user_location, finding.entity, finding.resource),
            *(format_growth(finding), format_exponent(finding)),
            _format_amount(finding),
            format_or_dash(finding.share_at_target, ".1%"),
        )
        for finding in result.findings
    ]
    head = ("line", "your line", "who", "resource", "growth", "exponent")
    caption = f"The findings at {spec.target:,} ranks, starting with the worst."
    figures = [
        (
            *(figure.location or figure.phase, figure.resource, format_growth(figure)),
            *(format_quantity(figure.at(n), figure.unit) for n in spec.n),
        )
        for figure in result.figures
    ]
    return [
        Table(
            (*head, f"at {spec.target:,}", "share"), findings, len(head), caption, is_data=True
        ).unless_empty(),
        Table(
            ("line", "resource", "growth", *(f"at {n:,}" for n in spec.n)),
            figures,
            text_columns=3,
            caption="What each line took. `wait` is simulated, and the rest is measured.",
            is_folded=True,
        ),
    ]
