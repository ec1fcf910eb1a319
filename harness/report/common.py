"""Builds what the reports of several commands have in common: warnings, where the result was saved,
the environment, the inputs and the counted work.
"""

from collections.abc import Mapping, Sequence

import msgspec

from emucoll.harness.formatting import format_bytes, format_count, format_gib, format_seconds
from emucoll.harness.report.model import (
    Block,
    Folded,
    Indented,
    Line,
    Notes,
    Part,
    Reworded,
    Section,
    Table,
    Text,
)
from emucoll.harness.results.environment import Environment
from emucoll.harness.results.saving import is_saved
from emucoll.harness.results.schema import Document, Library
from emucoll.harness.results.storage import RESULT_FILE
from emucoll.harness.results.work import Work
from emucoll.harness.spec.profiles.inputs import Input


def warning_notes(result: Document) -> Notes:
    """Return the result's warnings as a list, which is printed as `WARNING code: text`."""
    return Notes([(warning.code, warning.text) for warning in result.warnings], prefix="WARNING ")


def saved_line(result: Document, out: str | None, *, report: str = "", picture: str = "") -> Line:
    """Return the line that lists the files which were saved in the directory `out` (`--out`), or
    says that the result was not saved. `report` and `picture` are the file names of an HTML report
    and of an HTML chart that the command saves beside the result; "" if it has none.
    """
    if out is None:
        with_picture = ", with a picture over n" if picture else ""
        return Line(f"Result: not kept (--out DIR keeps it{with_picture})")
    if not is_saved(result):
        return Line(f"Result: not kept whole in {out}")
    files = {"Result": RESULT_FILE, "report": report, "picture": picture}
    paths = (f"{label}: {out.rstrip('/')}/{file}" for label, file in files.items() if file)
    return Line(", ".join(paths))


def describe_environment(environment: Environment) -> str:
    """Return the software and machine of a run on one line."""
    parts = [f"emucoll {environment.version}", f"Python {environment.python}", environment.loop]
    parts += [environment.kernel, f"{environment.cores} cores"]
    if environment.cpu_model is not None:
        parts.append(environment.cpu_model)
    if environment.memory_bytes is not None:
        parts.append(f"{format_gib(environment.memory_bytes)} of memory")
    if environment.nofile is not None:
        parts.append(f"{environment.nofile} descriptors")
    if environment.load_average is not None:
        parts.append(f"load {environment.load_average:g} before")
    return ", ".join(parts)


def describe_build(library: Library) -> str:
    """Return what identifies a real library, such as `NCCL 2.22.3, SHA-256 7f2e69d5`."""
    return f"NCCL {library.version}, SHA-256 {library.digest[:8]}"


def environment_section(
    result: Document, caveat: str | None = None, inputs: Sequence[Input] = ()
) -> Section:
    """Return the last section of an HTML report: the warnings, what the numbers cannot show
    (`caveat`), the machine and command line, the `inputs` of a calculation with their sources, and
    all options (the spec).
    """
    warnings = Table(("warning", ""), warning_notes(result).entries, text_columns=2)
    blocks: list[Block] = [warnings.unless_empty()]
    if caveat is not None:
        blocks.append(Text(f"Limits of this result: {caveat}"))
    if result.environment is not None:
        blocks.append(Text(describe_environment(result.environment), look="quiet"))
        if result.environment.command is not None:
            blocks.append(Text(result.environment.command, look="code"))
    rows = [
        (entry.name, entry.origin, entry.because, f"{entry.value:g} {entry.unit or ''}".rstrip())
        for entry in inputs
    ]
    blocks.append(
        Table(("input", "origin", "reason", "value"), rows, text_columns=3).unless_empty()
    )
    if result.spec is not None:
        spec = msgspec.json.format(msgspec.json.encode(result.spec)).decode()
        blocks.append(Folded("All options, including the defaults", spec))
    return Section(name="environment", title="Warnings, limits and environment", blocks=blocks)


def chart_sections(charts: Sequence[Block], text: str, title: str) -> list[Section]:
    """Return a section with the charts, if there are any, and one with a command's text output."""
    numbers = Section(name="numbers", title="Tables", blocks=[Text(text, look="lines")])
    return [Section(name="picture", title=title, blocks=charts), numbers] if charts else [numbers]


def page_blocks(*parts: Part) -> list[Block]:
    """Return parts of a command's text output as blocks of a page. Whole numbers in tables get
    commas, and empty tables are left out.
    """
    blocks: list[Block] = []
    for part in parts:
        match part:
            case None:
                pass
            case str():
                blocks.append(Text(part))
            case Line():
                blocks.append(Text(part.text + part.command))
            case Indented():
                blocks.append(Text(part.text))
            case Reworded():
                blocks += page_blocks(part.on_terminal)
            case Notes():
                blocks += [Text(f"{name}: {text}") for name, text in part.entries]
            case Table():
                rows = [
                    [f"{cell:,}" if isinstance(cell, int) else cell for cell in row]
                    for row in part.rows
                ]
                blocks.append(msgspec.structs.replace(part, rows=rows).unless_empty())
            case _:
                blocks += page_blocks(*part)
    return blocks


def work_counts(work: Work) -> tuple[int | None, ...]:
    """Return the counters of `work`, in the order in which tables show them."""
    return work.messages, work.bytes, work.connections, work.retries, work.requests, work.syscalls


def work_table(work_by_role: Mapping[str, Work | None], caption: str = "Work") -> Table:
    """Return an HTML report's table of traffic, CPU time and memory, with a row for each role
    (ranks, root, store, controller) that the run had.
    """
    counters = ("messages", "bytes", "connections", "retries", "requests", "system calls")
    rows = []
    for role, work in work_by_role.items():
        if work is not None:
            usage = format_seconds(work.cpu_s), format_bytes(work.peak_rss_bytes)
            rows.append((role, *map(format_count, work_counts(work)), *usage))
    return Table(("role", *counters, "CPU", "peak memory"), rows, caption=caption)
