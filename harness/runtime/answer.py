"""Answers in a few sentences whether a run worked, how long it took, and what took longest."""

from collections.abc import Iterator, Sequence
from statistics import median

from emucoll.harness.formatting import format_bytes, format_duration, pluralize
from emucoll.harness.report.answer import (
    Statement,
    labelled,
    more_statement,
    render_answer,
    warning_statements,
)
from emucoll.harness.results.phases import largest_phase
from emucoll.harness.results.program import ProgramCall, ProgramResult
from emucoll.harness.results.program_lines import depends_on_timing, name_line
from emucoll.harness.results.schema import AllGather, Library, RunResult
from emucoll.harness.runtime.library.report import describe_ranks
from emucoll.harness.runtime.report import is_partial
from emucoll.harness.spec.run import NO_ALLGATHER, Spec
from emucoll.plans.steps import REST

_NOTES = {
    "start-window": "Only a part of the ranks formed the ring at any one time, so the run does "
    "not show what happens when all of them connect at once.",
    "saturated-both-ways": "The AllGathers send in both directions around the ring. That saves no "
    "time when the CPUs are the limit, so use few ranks and --hop-delay to see the gain.",
    "no-barrier": "The barrier among the ranks of each host was skipped, because the steps that "
    "ran did not deliver their addresses.",
    **{
        f"backlog_{server}": f"More ranks could connect to the {server} at once than its accept "
        "queue holds, so some may have had to retry. Raise net.core.somaxconn to avoid that."
        for server in ("store", "root")
    },
    "store-not-kept": "The ranks closed their connections to the store early, because this "
    "machine does not allow the store enough open files.",
}
"""What the answer says in place of the warnings that follow from emucoll's own defaults."""
_IN_VERDICT = ("steps", "not-verified")
"""The warnings that the verdict of a successful run makes needless."""
PLAIN_WARNINGS = {
    "not-replayable": "With --charge-cpu, the simulation includes CPU time that was measured on "
    "this machine, so its result varies from run to run.",
    "in-ring-order": "The ranks were served in ring order, which lets the kernel merge their "
    "messages. The counts are valid for a cluster, but the CPU times are not.",
    "cpu-not-charged": "The program's own computation took no time in the simulation. On a "
    "cluster the ranks would be slower, and could lose more races for a key. Add --charge-cpu to "
    "include that time.",
}
"""Plain sentences for the warnings about a run, by code."""


def render_short_run(result: RunResult, kept_as: str | None) -> str:
    """Return the answer for a terminal. `kept_as` is the run's id in the history of runs."""
    spec = result.spec
    assert spec is not None, "a run that has begun has a spec"
    statements = [] if result.error else [Statement("OK", _describe_success(result, spec))]
    statements.append(Statement("ran", _describe_work(result, spec)))
    if result.total_s is not None:
        statements.append(Statement("time", _describe_time(result, result.total_s)))
        statements += _longest_phase(result)
    if result.program is not None:
        statements += _busiest_line(result.program)
    warnings = [
        warning
        for warning in result.warnings
        if warning.code not in _NOTES and (result.error or warning.code not in _IN_VERDICT)
    ]
    statements += labelled("note", _notes(result, spec))
    statements += warning_statements(warnings, PLAIN_WARNINGS | _retry_warning(result.program))
    return render_answer(result, [*statements, more_statement(result, spec.out, kept_as)])


def _describe_success(result: RunResult, spec: Spec) -> str:
    ranks = "The rank" if spec.nranks == 1 else f"All {spec.nranks:,} ranks"
    if (program := result.program) is not None:
        if program.kind == "store":
            requests = pluralize(sum(call.requests for call in program.calls), "request")
            return f"{ranks} finished the program, and sent {requests} to the store."
        connections = pluralize(sum(call.connections for call in program.calls), "connection")
        return f"{ranks} finished the program, and opened {connections}."
    # `wrong` is None for an AllGather whose data was not verified.
    blocks = sum(gather.transfers or 0 for gather in result.allgathers if gather.wrong is not None)
    if (library := result.library) is not None:
        channels = f" with {pluralize(library.channels, 'channel')}" if library.channels else ""
        verified = " Every byte that it passed around the ring was correct." if blocks else ""
        return f"NCCL {library.version} initialized{channels}.{verified}"
    verified = f"emucoll verified every byte of the {pluralize(blocks, 'block')} that arrived."
    if not blocks:
        verified = "No block was verified."
    if not result.allgathers:
        return f"{ranks} formed the ring. No AllGather ran, so nothing has verified the ring."
    if partial := list(filter(is_partial, result.allgathers)):
        return f"{ranks} formed the ring, but {_describe_steps(partial)} (--steps). {verified}"
    return f"{ranks} initialized. {verified}"


def _describe_steps(partial: Sequence[AllGather]) -> str:
    longest = max(partial, key=lambda gather: gather.of_steps or 0)
    whose = "the AllGather's" if len(partial) == 1 else "the longest AllGather's"
    return f"ran only {longest.steps:,} of {whose} {longest.of_steps:,} steps"


def _describe_work(result: RunResult, spec: Spec) -> str:
    """Say what the ranks ran, and in which world."""
    # Only a simulated run has a cluster.
    where = f"in virtual time on {spec.cluster}" if spec.cluster else "over real sockets"
    if result.hosts:
        where += f" on {pluralize(len(result.hosts), 'host')}"
    if spec.library is not None:
        return f"emucoll ran {spec.library} as {describe_ranks(spec)}, {where}."
    if spec.program is not None:
        work = f"the program {spec.program}"
    elif spec.plan is not None:
        work = f"the plan {spec.plan}"
    elif spec.allgather == NO_ALLGATHER:
        work = f"only the formation {spec.formation}"
    else:
        work = f"the formation {spec.formation} and the AllGather {spec.allgather}"
    if result.error is not None and result.total_s is None:  # perhaps no rank has even started
        return f"emucoll tried to run {work} {where}."
    return f"The ranks ran {work} {where}."


def _describe_time(result: RunResult, total_s: float) -> str:
    library, repeats = result.library, result.repeats
    if len(repeats) > 1:
        if library is not None:
            subject, times = "A real rank's CPU time", [run.library_cpu_s or 0.0 for run in repeats]
        else:
            subject, times = "The time of a run", [run.total_s for run in repeats]
        low, middle, high = (format_duration(pick(times)) for pick in (min, median, max))
        return (
            f"{subject} was {middle} ({result.kind}). That is the median of {len(times)} runs, "
            f"which ranged from {low} to {high}."
        )
    text = f"The run took {format_duration(total_s)} ({result.kind})."
    if library is not None:
        cpu, memory = format_duration(library.cpu_s), format_bytes(library.peak_rss_bytes)
        return f"{text} A real rank used {cpu} of CPU time and {memory} of memory."
    if result.formation is not None and result.formation.seconds is not None:
        return f"{text} The ring had formed after {format_duration(result.formation.seconds)}."
    return text


def _longest_phase(result: RunResult) -> list[Statement]:
    phase = largest_phase(result)
    if phase is None or phase.mean_s is None or not result.mean_total_s:
        return []
    time, share = format_duration(phase.mean_s), phase.mean_s / result.mean_total_s
    # With a real library, `rest` is the name of one of NCCL's own timers.
    if phase.name == REST and result.library is None:
        text = (
            f"A rank spent {time} on average outside all phases, which is {share:.0%} of its time."
        )
    else:
        text = f"The longest phase was {phase.name}, with {time} or {share:.0%} of a rank's time."
        if any(part.within == phase.name for part in result.phases):
            text += " That does not include the phases within it."
    return [Statement("longest", text)]


def _busiest_line(program: ProgramResult) -> list[Statement]:
    """Name the line that sent the most requests, or else the one that made the most calls."""
    call = max(program.calls, key=lambda call: (call.requests, call.calls), default=None)
    if call is None:
        return []
    requests = f", and sent {pluralize(call.requests, 'request')}" if call.requests else ""
    times = "once" if call.calls == 1 else f"{call.calls:,} times"
    text = (
        f"The busiest line is {name_line(call.location, call.function)}. The ranks called "
        f"{call.operation} there {times}{requests}"
    )
    return labelled("busiest", [f"{text}:", call.code] if call.code else [f"{text}."])


def _notes(result: RunResult, spec: Spec) -> Iterator[str]:
    """Yield the ways in which the run's times differ from a real cluster's."""
    if result.library is not None:
        yield _describe_left_out(result.library)
    elif result.kind == "measured" and result.total_s is not None:
        if result.saturated or not spec.hop_delay_s:
            cpus = "their hosts' CPUs" if result.hosts else "this machine's CPUs"
            same = "" if depends_on_timing(result) else "the same counts but "
            yield f"The ranks shared {cpus}, so a cluster would have {same}different times."
        if result.charged_s:
            yield (
                f"Each rank waited {format_duration(result.charged_s)} in place of a computation "
                "that was timed beforehand (charged)."
            )
    # Earlier AllGathers may only prepare the last one, as that of the addresses does for bruck.
    if spec.nranks > 2 and any(gather.flow == "cut-through" for gather in result.allgathers[-1:]):
        yield (
            "The AllGather merged many blocks into each message. To send them one by one, as NCCL "
            "does, use --allgather ring."
        )
    yield from (_NOTES[warning.code] for warning in result.warnings if warning.code in _NOTES)


def _describe_left_out(library: Library) -> str:
    if "root" in library.left_out:
        return (
            "The times leave out the network, the root and the GPU. emucoll answers for the other "
            "ranks at once, so NCCL's timers show only the real rank's CPU time."
        )
    left_out = "the network and the GPU" if "network" in library.left_out else "the GPU"
    return (
        f"The times leave out {left_out}. The ranks also shared CPUs, so a cluster would have the "
        "same counts but different times."
    )


def _retry_warning(program: ProgramResult | None) -> dict[str, str]:
    """Return a plain sentence for the warning that a program's ranks had to repeat calls."""
    calls: Sequence[ProgramCall] = () if program is None else program.calls
    if (call := max(calls, key=lambda call: call.retries, default=None)) is None:
        return {}
    return {
        "shared-cores": f"Of the {call.calls:,} calls of {call.operation} at {call.location}, "
        f"{call.retries:,} were too early or lost a race. A cluster may need fewer retries, "
        "because its ranks do not share CPUs. To simulate that, use --world virtual --charge-cpu."
    }
