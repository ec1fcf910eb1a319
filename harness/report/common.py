"""Builds what the reports of several commands have in common: warnings, where the result was saved,
the environment and the counted work.
"""

import shlex
from collections.abc import Mapping

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import (
    as_sentence,
    format_gib,
    format_or_dash,
)
from emucoll.harness.report.model import Notes, Statement, Table
from emucoll.harness.results.environment import Environment
from emucoll.harness.results.files import REAL_FILES_CHANGED
from emucoll.harness.results.library import Library
from emucoll.harness.results.saving import is_saved
from emucoll.harness.results.schema import Document
from emucoll.harness.results.storage import latest_directory
from emucoll.harness.results.work import Work

COMMAND_PATTERN = r"[a-z][\w-]* [\w ./=:,…-]+"
"""A command that a sentence advises between backticks. Markdown and HTML show it as code."""


def warning_notes(result: Document) -> Notes:
    """Return the result's warnings as a list, which is printed as `WARNING code: text`."""
    entries = dict.fromkeys(
        (warning.code, as_sentence(warning.text)) for warning in result.warnings
    )
    return Notes(list(entries), prefix="WARNING ")


def urgent_statements(result: Document) -> list[Statement]:
    """Return what has to come before any verdict: that real files have changed."""
    texts = [text for code, text in warning_notes(result).entries if code == REAL_FILES_CHANGED]
    return [Statement("CHANGED", text, is_failure=True, has_path=True) for text in texts]


def describe_saving(result: Document, out: str | None, page_file: str | None = None) -> str:
    """Say where `--out` has saved the result, and how to get an HTML report. `page_file` is the
    name of the page that the command writes by itself, if it does.
    """
    if out is None:
        then = " and an HTML report" if page_file else ", for `emucoll report DIR`"
        return f"Add --out DIR to save the result{then}."
    if result.error is not None and result.error.code == ErrorCode.INTERRUPTED:
        out = latest_directory(out)
    if not is_saved(result):
        return f"The result could not be saved completely in {out}."
    if page_file is not None:
        return f"The result is saved in {out}. The HTML report is {out.rstrip('/')}/{page_file}."
    command = f"emucoll report {shlex.quote(out)}"
    return f"The result is saved in {out}. For an HTML report, run `{command}`."


def describe_environment(environment: Environment) -> str:
    """Return the software and machine of a run on one line."""
    parts = [f"emucoll {environment.version}", f"Python {environment.python}", environment.loop]
    parts += [environment.kernel, f"{environment.cores} cores"]
    if environment.cpu_model is not None:
        parts.append(environment.cpu_model)
    if environment.memory_bytes is not None:
        parts.append(f"{format_gib(environment.memory_bytes)} of memory")
    if environment.nofile is not None:
        parts.append(f"{environment.nofile} descriptors per process")
    if environment.load_average is not None:
        parts.append(f"load average {environment.load_average:g}")
    return ", ".join(parts)


def describe_build(library: Library) -> str:
    """Return what identifies a real library, such as `NCCL 2.22.3, SHA-256 7f2e69d5`."""
    return f"{library.name} {library.version}, SHA-256 {library.digest[:8]}"


def work_table(work_by_role: Mapping[str, Work | None], caption: str = "") -> Table:
    """Return a table of traffic, CPU time and memory, with a row for each role (ranks, root, store,
    controller) that the run had.
    """
    counters = ("messages", "bytes", "connections", "retries", "requests", "syscalls")
    rows = [
        (
            role,
            *(getattr(work, counter) for counter in counters),
            format_or_dash(work.cpu_s, ".3f"),
            None if work.peak_rss_bytes is None else f"{work.peak_rss_bytes / 2**20:.1f}",
        )
        for role, work in work_by_role.items()
        if work is not None
    ]
    return Table(("role", *counters, "CPU\n(s)", "peak memory\n(MiB)"), rows, caption=caption)
