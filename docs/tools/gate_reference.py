"""Generates the tables of a check's default gates, and of the rules that give its verdict."""

from emucoll.harness.scaling.check.default_gates import DEFAULT_GATES, Row
from emucoll.harness.scaling.check.schema import RULES

INTRODUCTION = """\
# Gates and rules

<!-- Generated from the tables of the check by `make reference`. -->

A [check](../topics/check-files.md) has the worst verdict of any of its gates. Each gate names its \
rule in `gates[].rule`."""
_HEADINGS = {"algorithm": "`--formation` and `--allgather`"}
_STAGES = {"small": "small", "target": "target", "both": "small and target", "profile": "largest"}


def render() -> str:
    """Return the page."""
    lines = [INTRODUCTION, "", "## Rules", "", "| Rule | What it says |", "|---|---|"]
    lines += (f"| `{rule}` | {text} |" for rule, text in RULES.items())
    for workload, rows in DEFAULT_GATES.items():
        lines += ["", f"## Default gates of {_HEADINGS.get(workload, f'`--{workload}`')}", ""]
        lines += [
            "| [Metric](metrics.md) | Kind | Runs | Allowed rise | Remark |",
            "|---" * 5 + "|",
        ]
        lines += map(_line, rows)
    return "\n".join(lines) + "\n"


def _line(row: Row) -> str:
    runs = _STAGES[row.stage] + (f": {', '.join(row.of)}" if row.of else "")
    rise = row.above_base
    if row.kind == "law":
        rise = "linear growth, or that of the base"
    elif row.slack is not None:
        rise += f" plus {row.slack}{' per rank' if row.per_rank else ''}"
    return f"| `{row.metric}` | {row.kind} | {runs} | {rise} | {row.remark} |"
