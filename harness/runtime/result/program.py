"""Adds what a user's program has done to the result of its run, with the warnings about it."""

from collections import Counter
from collections.abc import Iterator
from statistics import median

from msgspec.structs import replace

from emucoll.harness.formatting import pluralize, printable, short_seconds
from emucoll.harness.results.program import ProgramCall, ProgramResult
from emucoll.harness.results.schema import FullQueue, RunResult, RunWarning
from emucoll.harness.results.work import Work
from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.rpc.messages import ProgramReport
from emucoll.harness.spec.resolved import Resolved
from emucoll.harness.spec.run import Spec
from emucoll.wire.tcpstore import NONCE_BYTES, ping, validate

_COUNTS = ("calls", "requests", "connections", "sent_bytes", "received_bytes", "wait_s", "retries")
NOTABLE_CPU_SHARE = 0.5
"""The ratio of a rank's own CPU time to its simulated time above which its absence is pointed out.
"""
MIN_NOTABLE_CPU_S = 5e-3
MAX_QUIET_IMPORTS = 10_000
"""An import takes about a millisecond."""


def add_program(result: RunResult, resolved: Resolved, outcome: Outcome) -> None:
    """Complete the result of a run whose ranks have all returned from the program."""
    reports = _reports(outcome)
    result.formation = None
    result.program = program = summarize_program(resolved, outcome)
    _remove_own_traffic(result, reports)
    result.full_queues = [
        FullQueue(who=f"rank {rank}", backlog=backlog, dropped_syns=dropped)
        for report in reports
        for rank, backlog, dropped in report.full_queues
    ]
    warnings = [
        *_timing_warnings(resolved.spec, result, program),
        *_code_warnings(program, reports),
        *_copy_warnings(resolved),
    ]
    result.warnings += [RunWarning(code=code, text=printable(text)) for code, text in warnings]


def summarize_program(resolved: Resolved, outcome: Outcome) -> ProgramResult:
    """Return what all ranks have done in the program."""
    assert resolved.program is not None
    reports = _reports(outcome)
    cpu_s = {rank: seconds for report in reports for rank, seconds in report.cpu_s.items()}
    busiest = max(cpu_s, key=lambda rank: cpu_s[rank])
    return ProgramResult(
        name=resolved.program.path,
        kind="asyncio" if resolved.program.is_async else "store",
        cpu_s=sum(cpu_s.values()),
        median_cpu_s=median(cpu_s.values()),
        max_cpu_s=cpu_s[busiest],
        busiest_rank=busiest,
        calls=_merge_calls(reports),
    )


def _reports(outcome: Outcome) -> list[ProgramReport]:
    return [worker.program for worker in outcome.finished.values() if worker.program]


def _merge_calls(reports: list[ProgramReport]) -> list[ProgramCall]:
    """Add up the calls of all workers by line and operation."""
    merged: dict[tuple[str, int, str], ProgramCall] = {}
    for call in (call for report in reports for call in report.calls):
        key = call.file, call.line, call.operation
        if (earlier := merged.get(key)) is not None:
            sums = {name: getattr(earlier, name) + getattr(call, name) for name in _COUNTS}
            call = replace(call, **sums)
        merged[key] = call
    return sorted(merged.values(), key=lambda call: (-call.calls, call.file, call.line))


def _remove_own_traffic(result: RunResult, reports: list[ProgramReport]) -> None:
    """Leave only the program's requests in the counts. A connection opens with VALIDATE and PING,
    and may get another PING at the end.
    """
    validates = sum(report.greetings for report in reports)
    pings = validates + sum(report.pings for report in reports)
    requests = validates + pings
    sent_bytes = validates * len(validate()) + pings * len(ping(0))
    result.work = replace(
        result.work,
        ranks=_less(result.work.ranks, requests=requests, messages=requests, bytes=sent_bytes),
        store=_less(
            result.work.store, requests=requests, messages=pings, bytes=pings * NONCE_BYTES
        ),
    )


def _less(work: Work | None, **amounts: int) -> Work | None:
    if work is None:
        return None
    counted = (name for name in amounts if getattr(work, name) is not None)
    return replace(work, **{name: getattr(work, name) - amounts[name] for name in counted})


def _timing_warnings(
    spec: Spec, result: RunResult, program: ProgramResult
) -> Iterator[tuple[str, str]]:
    """Yield the code and text of a warning where the world's timing may have changed the counts."""
    call = max(program.calls, key=lambda call: call.retries, default=None)
    if spec.world != "virtual":
        if call is not None and call.retries:
            text = (
                f"Of the {call.calls:,} calls of {call.operation} at {call.location}, "
                f"{call.retries:,} were too early or lost a race. A cluster may need far fewer "
                "retries, because its ranks do not share CPUs. To simulate that, use --world "
                "virtual --charge-cpu."
            )
            yield "shared-cores", text
    elif spec.charge_cpu:
        text = (
            "With --charge-cpu, the simulation includes CPU time that was measured on this "
            "machine, so its result varies from run to run."
        )
        yield "not-replayable", text
    else:
        cpu_s = program.cpu_s / spec.nranks
        has_races = any(call.operation == "compare_set" for call in program.calls)
        if has_races or cpu_s > max(MIN_NOTABLE_CPU_S, NOTABLE_CPU_SHARE * (result.total_s or 0)):
            races = ", and could lose more races for a key" if has_races else ""
            text = (
                f"The program's own code used {short_seconds(cpu_s)} of CPU time per rank, which "
                f"took no time in the simulation. On a cluster the ranks would be slower{races}. "
                "Add --charge-cpu to include that time."
            )
            yield "cpu-not-charged", text


def _copy_warnings(resolved: Resolved) -> Iterator[tuple[str, str]]:
    """Yield a warning if importing the user's modules in each rank has slowed the run down."""
    assert resolved.program is not None
    modules = resolved.program.modules
    imports = (len(modules.specs) - 1) * resolved.spec.nranks
    if modules.copied_because is not None and imports > MAX_QUIET_IMPORTS:
        text = (
            f"Each rank imported its own copy of {len(modules.specs):,} modules, because of "
            f"{modules.copied_because}. That costs time and memory here. Ranks share a package "
            "that is installed."
        )
        yield "modules-copied", text


def _code_warnings(
    program: ProgramResult, reports: list[ProgramReport]
) -> Iterator[tuple[str, str]]:
    """Yield the code and text of a warning where the program did what ranks cannot quite do."""
    if sockets := [call for call in program.calls if call.operation == "socket"]:
        places = ", ".join(dict.fromkeys(call.location for call in sockets[:3]))
        text = (
            f"The program uses real sockets at {places}. Their connections and bytes are not "
            "counted, and their waits are not timed as on a cluster. While such a socket waits to "
            "connect or to send, all ranks of its worker are blocked."
        )
        yield "uncounted-sockets", text
    if exits := sum((Counter(report.exits) for report in reports), Counter[str]()):
        [(place, _)] = exits.most_common(1)
        text = (
            f"{pluralize(exits.total(), 'rank')} exited with status 0 at {place}. emucoll treats "
            "that as a normal return."
        )
        yield "program-exited", text
    if hidden := sum(report.hidden_lines for report in reports):
        yield "output-cut", f"The ranks printed {pluralize(hidden, 'more line')} than are shown."
