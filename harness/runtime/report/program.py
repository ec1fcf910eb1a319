"""The report of a run of a user's program."""

from emucoll.harness.formatting import format_duration, pluralize
from emucoll.harness.report.model import Section, Statement, Table, Text, labelled
from emucoll.harness.results.program import ProgramCall
from emucoll.harness.results.program_lines import name_line
from emucoll.harness.runtime.report.emulated import RunReporter


class ProgramReporter(RunReporter):
    """Shows what the program has done, by the lines of its source."""

    @property
    def _calls(self) -> list[ProgramCall]:
        return [] if self.result.program is None else self.result.program.calls

    def describe_success(self) -> str:
        if self.result.program is not None and self.result.program.kind == "store":
            requests = pluralize(sum(call.requests for call in self._calls), "request")
            return f"{self.all_ranks} finished the program, and sent {requests} to the store."
        connections = pluralize(sum(call.connections for call in self._calls), "connection")
        return f"{self.all_ranks} finished the program, and opened {connections}."

    def highlights(self) -> list[Statement]:
        """Also name the line that sent the most requests, or else made the most calls."""
        call = max(self._calls, key=lambda call: (call.requests, call.calls), default=None)
        if call is None:
            return super().highlights()
        requests = f", and sent {pluralize(call.requests, 'request')}" if call.requests else ""
        times = "once" if call.calls == 1 else f"{call.calls:,} times"
        text = (
            f"The busiest line is {name_line(call.location, call.function)}. The ranks called "
            f"{call.operation} there {times}{requests}"
        )
        texts = [f"{text}:", call.code] if call.code else [f"{text}."]
        return [*super().highlights(), *labelled("busiest", texts)]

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
