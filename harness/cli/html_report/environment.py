"""The report's section about the input, the machine, and what the numbers cannot tell."""

from collections.abc import Sequence

import msgspec

from emucoll.harness.cli.html_report.loader import Material
from emucoll.harness.report.model import Block, Folded, Section, Table, Text
from emucoll.harness.results.schema import Document
from emucoll.harness.runtime.report import caveat_text, describe_environment
from emucoll.harness.scaling.profile.report import CAVEAT as PROFILE_CANNOT_TELL
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.spec.profiles.inputs import Input


def section(material: Material) -> Section:
    """Return the section, which every report has."""
    result = material.result
    if isinstance(result, ProfileResult):
        return environment_section(result, PROFILE_CANNOT_TELL, inputs_table(result.inputs))
    return environment_section(result, caveat_text(result))


def environment_section(
    result: Document, caveat: str | None, inputs: Table | None = None
) -> Section:
    """Return the section about `result`. `caveat` says what the numbers cannot tell; `inputs` lists
    the cluster's values and their sources.
    """
    blocks: list[Block] = []
    if result.warnings:
        rows = [(each.code, each.text) for each in result.warnings]
        blocks.append(Table(("warning", ""), rows, words=2))
    if caveat is not None:
        blocks.append(Text(f"What this cannot tell: {caveat}"))
    if result.environment is not None:
        blocks.append(Text(describe_environment(result.environment), "quiet"))
        if result.environment.command is not None:
            blocks.append(Text(result.environment.command, "code"))
    if inputs is not None:
        blocks.append(inputs)
    if result.spec is not None:
        spec = msgspec.json.format(msgspec.json.encode(result.spec)).decode()
        blocks.append(Folded("What was asked for, defaults filled in", spec))
    return Section("environment", "Warnings, limits and environment", blocks)


def inputs_table(inputs: Sequence[Input]) -> Table | None:
    """Return a table of the values used in the calculation and their sources; None without any."""
    if not inputs:
        return None
    rows = [
        (each.name, each.origin, each.because, f"{each.value:g} {each.unit or ''}".rstrip())
        for each in inputs
    ]
    return Table(("input", "from", "because", "value"), rows, words=3)
