"""The runs that a default check adds to those of its gates, in order to meet what these cannot.

Most of them only have to work. The base makes such a run only if the candidate has failed it.
"""

import math
from collections import Counter
from itertools import count

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import pluralize
from emucoll.harness.results.failures import has_met_limit
from emucoll.harness.results.program import ProgramCall
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.check.decide.comparisons import compare_all
from emucoll.harness.scaling.check.decide.findings import LARGE_RUNS_DONE, Findings
from emucoll.harness.scaling.check.decide.records import RunRecord, is_refused
from emucoll.harness.scaling.check.decide.sampled_runs import judge_size
from emucoll.harness.scaling.check.decide.script_keys import judge_keys
from emucoll.harness.scaling.check.decide.small_runs import note_refused_size
from emucoll.harness.scaling.check.evidence import BOTH_SIDES, Request
from emucoll.harness.scaling.check.spec import Run
from emucoll.harness.scaling.profile.size_runs import is_timeout_or_limit

_RANKS_PER_HOST = 8
_UNEQUAL_HOSTS = (8, 7, 8, 5)
"""A host in the middle lacks a GPU, as some do in any large job."""
_LATE_RANK = "ranks:1=60s"
_SOCKETS_DEADLINE = "20s"
"""The most that the run with separate processes may take, in which sleeps take real time."""
_MAX_SUGGESTED_SIZES, _MAX_SUGGESTED_RANKS = 6, 4096
"""How many sizes are tried in order to reach changed code, and how large they may be."""
_MAX_BOUNDARY_SIZES = 4
_WHOLE_GROUPS = 256
"""A size that the usual parallel layouts divide."""
_NAMED_SIZE = "added size"
"""The label of the runs at sizes that the changed code names."""


def are_wanted(found: Findings) -> bool:
    """Return whether a check gets added runs, which are variants of its first and smallest run."""
    if not found.spec.has_default_gates or found.spec.runs[0].rules.is_built or found.is_settled:
        return False
    return bool(found.records) and all(record.base and record.candidate for record in found.records)


def judge_variants(found: Findings) -> None:
    """Judge the cheap runs, which vary a simulated job in other things than its size."""
    first = found.records[0]
    if not first.run.is_simulated:
        return
    hosts = "--ranks-per-host", ",".join(map(str, _UNEQUAL_HOSTS))
    _try(found, first.run.with_size(sum(_UNEQUAL_HOSTS)).with_options(*hosts), "unequal hosts")
    if found.spec.start_skew is None and not found.has_failed:
        _try_late_rank(found, first)
    if first.run.workload.makes_own_calls and not found.has_failed:
        _try_separate_processes(found, first)


def judge_further_sizes(found: Findings) -> None:
    """Judge the sizes that the change calls for, and then the large runs beside the target."""
    change, first = found.evidence.change, found.records[0]
    assert change is not None
    # A run that has reached the changed code has removed its own reason, and still counts.
    made = []
    for seen in found.evidence.observations:
        if (seen.side, seen.label) == ("candidate", _NAMED_SIZE) and isinstance(seen.command, Run):
            made.append(seen.command.spec.nranks)
            _try(found, seen.command, _NAMED_SIZE)
    if found.has_failed:
        return
    finished = {spec.nranks for spec in found.finished_runs()} - set(made)
    boundaries = [n for n in change.boundary_sizes if n not in finished][:_MAX_BOUNDARY_SIZES]
    suggested = []
    if len(set(made) - set(boundaries)) < _MAX_SUGGESTED_SIZES:
        lines = [line for line in change.unreached if not line.only_reports_error]
        suggested = [n for line in lines for n in line.nearby_sizes if n <= _MAX_SUGGESTED_RANKS]
    for nranks in boundaries + suggested:
        if nranks not in (*finished, *made) and 1 <= nranks <= max(finished):
            found.result("candidate", first.run.with_size(nranks), _NAMED_SIZE)

    if found.spec.runs_target and found.has_finished_target:
        if not found.needs_no_comparison:
            found.gates += judge_keys(found, first, change.boundary_sizes[:_MAX_BOUNDARY_SIZES])
        # Only this size may reach the code for a remainder.
        if not found.has_failed and change.reach != "none":
            _judge_large_uneven_size(found, first)


def _try(found: Findings, run: Run, label: str) -> None:
    if not found.result("candidate", run, label).ok:
        found.require_new_base(run, label)
        _keep(found, RunRecord(run, label, is_optional=True).fill(found.evidence))


def _keep(found: Findings, record: RunRecord) -> None:
    """Let a failure of the candidate count, unless the base or emucoll fails, too."""
    if record.refusal is not None:
        note_refused_size(found, record)
    elif record.failure is not None and is_refused(record.failure):
        ranks = pluralize(record.run.spec.nranks, "rank")
        reason = f"emucoll can run {ranks} only with the base. {record.explain(record.failure)}"
        found.gaps.append(("less-checked", reason))
    elif record.has_stopped:
        found.records.append(record)


def _has_crashed(result: RunResult) -> bool:
    """Return whether a run has failed otherwise than by a timeout or by a limit."""
    if result.error is None or has_met_limit(result) or is_refused(result):
        return False
    return not is_timeout_or_limit(result.error) and result.error.code != ErrorCode.DEADLINE


def _try_late_rank(found: Findings, first: RunRecord) -> None:
    """Fail a crash, but only mention a timeout. Only the user knows how much skew the job has."""
    calls = [call for repeat in first.calls.candidate for call in repeat]
    if any(call.retries for call in calls) and all(call.operation != "sleep" for call in calls):
        return  # a minute of polling without a pause has millions of requests
    run, label = first.run.with_options("--start-skew", _LATE_RANK), "rank 1 starts late"
    candidate = found.result("candidate", run, label)
    has_failed = not (candidate.ok or has_met_limit(candidate) or is_refused(candidate))
    if not (has_failed and found.result("base", run, label).ok):
        return
    if _has_crashed(candidate):
        _try(found, run, label)
    else:
        found.limits.append(
            "All ranks started at once. Unlike the base, the candidate times out if a rank starts "
            f"a minute late, as `{run.command()}` shows. To gate that, give --start-skew the "
            "spread of your launcher."
        )


def _try_separate_processes(found: Findings, first: RunRecord) -> None:
    """Find the calls that simulated ranks skip because they share the globals of a module, as with
    a flag for doing something only once.
    """
    spec, label = first.run.spec, "separate processes"
    options = ["-np", spec.nranks, "--workers", spec.nranks, "--deadline", _SOCKETS_DEADLINE]
    run = Run(words=("--program", spec.label, *map(str, options)), spec=spec)
    candidate = found.result("candidate", run, label)
    if _has_crashed(candidate) and found.result("base", run, label).ok:
        _try(found, run, label)
    hidden = _hidden_calls(first.calls.candidate[-1], candidate, spec.nranks)
    if not hidden:
        return
    in_base = _hidden_calls(first.calls.base[-1], found.result("base", run, label), spec.nranks)
    reason = (
        f"As a process of its own, every rank calls {hidden[0].operation} at "
        f"{hidden[0].location}. Simulated ranks share the globals of your modules and skip that "
        "call, so its cost at the target is unknown."
    )
    if len(hidden) > len(in_base):
        found.gaps.append(("less-checked", reason))
    else:
        found.limits.append(reason)


def _judge_large_uneven_size(found: Findings, first: RunRecord) -> None:
    """Judge a little more than a third of the target. Pods, buildings and shards of the usual sizes
    all divide 98,304, and small jobs have only one of them.
    """
    third, label = found.spec.target // 3, "large uneven size"
    if found.has_refused_size:
        nranks = (third // _WHOLE_GROUPS + 1) * _WHOLE_GROUPS
    else:  # a prime number of hosts, of which the last is partly filled
        hosts = next(filter(_is_prime, count(third // _RANKS_PER_HOST + 1)))
        nranks = (hosts - 1) * _RANKS_PER_HOST + _UNEQUAL_HOSTS[-1]
    if found.profile_options(first):
        found.gates += judge_size(found, first, label, nranks, LARGE_RUNS_DONE)
    if not found.spec.target_runs or found.has_failed:
        return
    run = first.run.with_size(nranks)
    is_compared = run.is_simulated and not found.is_base_too_slow and not found.needs_no_comparison
    sides = BOTH_SIDES if is_compared else BOTH_SIDES[1:]
    found.require(Request(label, (run,), sides, LARGE_RUNS_DONE))
    _try(found, run, label)
    if is_compared and (record := RunRecord(run, label).fill(found.evidence)).base:
        comparisons = compare_all(found, found.spec.target_gates, [record])
        found.gates += [comparison.judge() for comparison in comparisons]


def _hidden_calls(
    simulated: list[ProgramCall], separate: RunResult, nranks: int
) -> list[ProgramCall]:
    """Return the calls that most ranks make as processes, but only one makes in a simulation."""
    if not separate.ok or separate.program is None:
        return []
    calls, counts = separate.program.calls, Counter[str]()
    for call in simulated:
        counts[call.location] += call.calls
    # The number of calls in a function that polls or races depends on timing.
    timed = {call.function for call in (*calls, *simulated) if call.retries or call.is_background}
    return [
        call
        for call in calls
        if call.function not in timed and call.requests
        if 0 < counts[call.location] * nranks <= 2 * call.calls
    ]


def _is_prime(number: int) -> bool:
    return all(number % divisor for divisor in range(2, math.isqrt(number) + 1))
