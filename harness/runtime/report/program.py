"""The report of a run of a user's program."""

import os
from collections.abc import Sequence

from msgspec.structs import replace

from emucoll.harness.formatting import format_duration, pluralize
from emucoll.harness.report.model import Report, Section, Statement, Table, Text, labelled
from emucoll.harness.results.program import ProgramCall
from emucoll.harness.results.program_lines import name_line
from emucoll.harness.results.recovery import RecentCall
from emucoll.harness.runtime.failure.recovery import describe_struck
from emucoll.harness.runtime.report.emulated import RunReporter

LAST_CALLS = "The table has the last calls of each rank, in the order of time."


def last_calls_table(calls: Sequence[RecentCall]) -> Table:
    """Return the calls of a failed run."""
    rows = [
        (
            f"{call.at_s:.4f}",
            f"{call.rank}" + (f" (restart {call.restarts})" if call.restarts else ""),
            os.path.basename(call.location),
            f"{call.call} {call.outcome}"
            + (f", {call.repeats:,} times" if call.repeats > 1 else ""),
        )
        for call in calls
    ]
    head = ("time (s)", "rank", "line", "call")
    return Table(head, rows, text_columns=0, extra_text_columns=head[1:])


class ProgramReporter(RunReporter):
    """Shows what the program has done, by the lines of its source."""

    @property
    def _calls(self) -> list[ProgramCall]:
        return [] if self.result.program is None else self.result.program.calls

    def describe_success(self) -> str:
        recovery, ranks = self.result.recovery, self.all_ranks
        if recovery is not None and recovery.crashed_ranks:
            survivors = self.spec.nranks - len(recovery.crashed_ranks)
            ranks = "The surviving rank" if survivors == 1 else f"All {survivors:,} surviving ranks"
        if self.result.program is not None and self.result.program.kind == "store":
            requests = sum(call.requests for call in self._calls)
            traffic = f"sent {pluralize(requests, 'request')} to the store"
        else:
            connections = sum(call.connections for call in self._calls)
            traffic = f"opened {pluralize(connections, 'connection')}"
        invariant = f" The invariant {self.spec.invariant} holds." if self.spec.invariant else ""
        return f"{ranks} finished the program, and {traffic}.{invariant}"

    def build(self, command: str) -> Report:
        report, recovery = super().build(command), self.result.recovery
        if recovery is None or not recovery.last_calls:
            return report
        calls = Statement("calls", LAST_CALLS, table=last_calls_table(recovery.last_calls))
        section = Section("calls", "The last calls of each rank", [calls.table])
        return replace(report, verdict=[*report.verdict, calls]).with_sections(section)

    def _describe_recovery(self) -> list[Statement]:
        recovery = self.result.recovery
        if recovery is None or recovery.seconds is None:
            return []
        last = "the last fault" if len(recovery.faults) > 1 else "the fault"
        after = f"The job ended {format_duration(recovery.seconds)} after {last} (simulated)."
        return [Statement("faults", f"{describe_struck(recovery.faults)} {after}")]

    def highlights(self) -> list[Statement]:
        """Also name the line that sent the most requests, or else made the most calls."""
        call = max(self._calls, key=lambda call: (call.requests, call.calls), default=None)
        highlights = [*self._describe_recovery(), *super().highlights()]
        if call is None:
            return highlights
        requests = f", and sent {pluralize(call.requests, 'request')}" if call.requests else ""
        times = "once" if call.calls == 1 else f"{call.calls:,} times"
        text = (
            f"The busiest line is {name_line(call.location, call.function)}. The ranks called "
            f"{call.operation} there {times}{requests}"
        )
        texts = [f"{text}:", call.code] if call.code else [f"{text}."]
        return [*highlights, *labelled("busiest", texts)]

    def own_section(self) -> Section | None:
        if (program := self.result.program) is None:
            return None
        rows = [
            (
                call.operation,
                *(call.calls, call.retries, call.requests, call.connections),
                *(call.sent_bytes, call.received_bytes, f"{call.wait_s / call.calls:.6f}"),
                name_line(call.location, call.function),
                call.code,
            )
            for call in program.calls
        ]
        counts = ("calls", "retries", "requests", "connections", "sent\n(B)", "received\n(B)")
        head = ("operation", *counts, "mean wait\n(s)", "line", "code")
        cpu = format_duration(program.cpu_s / self.spec.nranks)
        note = (
            "The counts are totals of all ranks. A retry is a call that achieved nothing, such as "
            "a check for a key that was not set yet, or a compare_set that did not write. The "
            f"program's own code used {cpu} of CPU time per rank (measured)."
        )
        table = Table(head, rows, extra_text_columns=("line", "code"))
        return Section("program", "Calls by source line", [[table, Text(note, look="quiet")]])
