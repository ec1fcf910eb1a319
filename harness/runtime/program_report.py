"""Shows what a user's program has done, line by line."""

from emucoll.harness.formatting import pluralize, short_seconds
from emucoll.harness.report.model import Table
from emucoll.harness.results.program import ProgramResult
from emucoll.harness.results.program_lines import name_line

MAX_CALLS_SHOWN = 12


def calls_table(program: ProgramResult) -> Table | None:
    """Return a row for each of the lines that were called most often."""
    counts = ("calls", "retries", "requests", "conns", "sent\n(B)", "received\n(B)")
    rows = [
        (
            call.operation,
            *(call.calls, call.retries, call.requests, call.connections),
            *(call.sent_bytes, call.received_bytes, f"{call.wait_s / call.calls:.6f}"),
            name_line(call.location, call.function),
        )
        for call in program.calls[:MAX_CALLS_SHOWN]
    ]
    head = ("operation", *counts, "mean wait\n(s)", "line")
    return Table(head, rows, extra_text_columns=("line",)).unless_empty()


def describe_program(program: ProgramResult, nranks: int) -> str:
    """Return a line about the CPU time of the program's own code, and the calls not shown."""
    text = f"the program's own code took {short_seconds(program.cpu_s / nranks)} of CPU a rank"
    hidden = len(program.calls) - MAX_CALLS_SHOWN
    more = f"; --json has {pluralize(hidden, 'more line')}" if hidden > 0 else ""
    return f"{text} (measured){more}"


def summarize_program(program: ProgramResult) -> str:
    """Return what all ranks have done together, in a few words."""
    if program.kind == "store":
        done = pluralize(sum(call.requests for call in program.calls), "request") + " to the store"
    else:
        done = pluralize(sum(call.connections for call in program.calls), "connection")
    return f"all ranks have returned, after {done}"
