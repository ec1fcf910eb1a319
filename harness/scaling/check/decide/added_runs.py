"""The runs that a default check adds to those of its gates, in order to meet what these cannot.

Most of them only have to work. The base makes such a run only if the candidate has failed it.
"""

import math
from itertools import count

from emucoll.harness.formatting import pluralize
from emucoll.harness.results.failures import has_met_limit
from emucoll.harness.scaling.check.decide.barriers import judge_barriers, judge_store
from emucoll.harness.scaling.check.decide.comparisons import compare_all
from emucoll.harness.scaling.check.decide.findings import LARGE_RUNS_DONE, Findings, MissingRuns
from emucoll.harness.scaling.check.decide.records import RunRecord, has_crashed, is_refused
from emucoll.harness.scaling.check.decide.sampled_runs import judge_size
from emucoll.harness.scaling.check.decide.script_keys import judge_keys
from emucoll.harness.scaling.check.decide.separate_processes import judge_separate_processes
from emucoll.harness.scaling.check.decide.small_runs import note_refused_size
from emucoll.harness.scaling.check.evidence import BOTH_SIDES, Request
from emucoll.harness.scaling.check.spec import Run
from emucoll.loading import is_path

_RANKS_PER_HOST = 8
_RANKS_ON_LAST_HOST = 5
_MAX_SMALL_SIZE = 20
"""Every size up to this one is run. That has two full hosts, and a third with one rank or more."""
_UNEQUAL_HOSTS = "3,1,4,2"
"""The ranks of each host, over and over. Small hosts let a small job have up to eight of them."""
_SIZES_OF_GROUPS, _SIZES_OF_UNEQUAL_HOSTS = (32, 67), (4, 10, 14, 20)
"""Beside the small jobs on equal hosts, barriers are compared at these sizes."""
_MAX_RACING = 3
_MAX_FRUITLESS_S = 20.0
"""The time for small jobs that the base fails as well. A hang can take long to simulate."""
_LATE, _BRIEFLY_LATE = "60s", "200ms"
"""The delay of a rank in virtual time, and over sockets."""
_LATER_THAN_POLLS = "3s"
_MIN_RESTART_DEADLINE_S = 10
_MAX_SUGGESTED_SIZES, _MAX_SUGGESTED_RANKS = 6, 4096
"""How many sizes are tried in order to reach changed code, and how large they may be."""
_MAX_BOUNDARY_SIZES = 4
_WHOLE_GROUPS = 256
"""A size that the usual parallel layouts divide."""
_SMALL_JOB, _TWICE = "small job", "initialized twice"
_NAMED_SIZE = "added size"
"""The label of the runs at sizes that the changed code names."""


def are_wanted(found: Findings) -> bool:
    """Return whether a check gets added runs, which are variants of its first and smallest run."""
    if not found.spec.has_default_gates or found.spec.runs[0].rules.is_built or found.is_settled:
        return False
    return bool(found.records) and all(record.base and record.candidate for record in found.records)


def judge_variants(found: Findings) -> None:
    """Judge the cheap runs, which are all small jobs, and some variants of the first."""
    first = found.records[0]
    if not first.run.is_simulated:
        return
    # A program that serves the store imports PyTorch, which makes its many small jobs slow.
    judge_store(found, list(_runs_with_barriers(found, first.run).values())[:2])
    if not found.has_failed:
        _try_small_sizes(found, first.run)
    if not found.has_failed:
        _compare_barriers(found, first)
    if found.spec.start_skew is None:
        # The first and the last rank often have a role. Rank 1 stands for all the others.
        for rank in (0, 1, first.run.spec.nranks - 1):
            if not found.has_failed:
                _try_late_rank(found, first, rank)
    if first.run.workload.user_modules and not found.has_failed:
        judge_separate_processes(found, first.run)
    if is_path(first.run.spec.formation) and not found.has_failed:
        _try_second_initialization(found, first.run)


def _try_small_sizes(found: Findings, first: Run) -> None:
    """Run every small size on both kinds of hosts, until the candidate alone fails one."""
    known = {record.run for record in found.records}
    labels = {first.with_size(n): "equal hosts" for n in range(1, _MAX_SMALL_SIZE + 1)}
    for run in list(labels)[int(_UNEQUAL_HOSTS[0]) :]:  # smaller jobs have only one host
        labels[run.with_options("--ranks-per-host", _UNEQUAL_HOSTS)] = "unequal hosts"
    runs = sorted(labels.keys() - known, key=lambda run: (run.spec.nranks, labels[run]))
    # One run can serve both purposes, if enough ranks beside the slow one are left for a race.
    with_barriers = _runs_with_barriers(found, first)
    tried = [with_barriers.get(run, run) if run.spec.nranks > _MAX_RACING else run for run in runs]
    refused: list[RunRecord] = []
    fruitless_s = 0.0
    for index, run in enumerate(runs):
        if fruitless_s > _MAX_FRUITLESS_S:
            found.limits.append(f"{len(runs) - index} small jobs were left out, to save time.")
            break
        if not found.evidence.observed("candidate", tried[index]):
            batch = tried[index : index + found.evidence.cores]
            batch = [each for each in batch if not found.evidence.observed("candidate", each)]
            raise MissingRuns(Request(_SMALL_JOB, tuple(batch), ("candidate",)))
        if found.evidence.results("candidate", tried[index])[0].ok:
            continue
        if found.result("candidate", run, _SMALL_JOB).ok:
            run = tried[index]  # it fails only with a slow rank
        found.require_new_base(run, _SMALL_JOB)
        record = RunRecord(run, labels[runs[index]], is_optional=True).fill(found.evidence)
        if record.refusal is not None:
            refused.append(record)
            fruitless_s += sum(found.evidence.observed(side, run)[0].seconds for side in BOTH_SIDES)
            continue
        _keep(found, record)
        if found.has_failed:
            return
    if refused:
        smallest = refused[0]
        assert smallest.refusal is not None
        jobs = "a small job" if len(refused) == 1 else f"{len(refused)} small jobs"
        found.limits.append(
            f"Both revisions fail {jobs}, which may be a bug that they share. The smallest is "
            f"`{smallest.run.command()}`. {smallest.explain_briefly(smallest.refusal)}"
        )


def _runs_with_barriers(found: Findings, first: Run) -> dict[Run, Run]:
    """Return the small jobs whose barriers are compared, each with the run that finds these."""
    change = found.evidence.change
    if not found.spec.compares_barriers or change is None or change.only_renames:
        return {}
    largest = found.spec.max_np or found.spec.target
    runs = []
    for n in (*range(2, _MAX_SMALL_SIZE + 1), *_SIZES_OF_GROUPS):
        runs.append(first.with_size(n))
        if n in _SIZES_OF_UNEQUAL_HOSTS:
            runs.append(runs[-1].with_options("--ranks-per-host", _UNEQUAL_HOSTS))
    return {run: run.with_options("--barriers") for run in runs if run.spec.nranks <= largest}


def _compare_barriers(found: Findings, first: RunRecord) -> None:
    runs = [
        with_barriers
        for run, with_barriers in _runs_with_barriers(found, first.run).items()
        if all(result.ok for result in found.evidence.results("candidate", run))
    ]
    if not runs or found.needs_no_comparison:
        return
    # What a rank does after a pause between its polls shows only if another is later than that.
    if any(call.operation == "sleep" for repeat in first.calls.candidate for call in repeat):
        late = f"ranks:{first.run.spec.nranks - 1}={_LATER_THAN_POLLS}"
        run = first.run.without_options("--start-skew")
        runs.append(run.with_options("--start-skew", late, "--barriers"))
    judge_barriers(found, sorted(runs, key=lambda run: run.spec.nranks))


def _try_second_initialization(found: Findings, first: Run) -> None:
    """Form the ring twice on one store, which still has the keys of the first time."""
    over_sockets = next((record for record in found.records if not record.run.is_simulated), None)
    if over_sockets is None:
        return
    # That run has far more ranks, so it shows how long the code may take without hanging.
    deadline_s = _MIN_RESTART_DEADLINE_S + 2 * over_sockets.candidate[0]["total_s"].value
    run = over_sockets.run.with_size(first.spec.nranks)
    # Without late ranks, all may have replaced their keys before anybody reads one.
    late = f"ranks:0={_BRIEFLY_LATE},{first.spec.nranks - 1}={_BRIEFLY_LATE}"
    run = run.with_options(
        "--restarts", "1", "--start-skew", late, "--deadline", f"{deadline_s:.0f}s"
    )
    if found.result("candidate", run, _TWICE).ok:
        return
    if found.result("base", run, _TWICE).ok:
        _try(found, run, _TWICE)
    else:
        found.limits.append(f"Both revisions fail a second initialization: `{run.command()}`.")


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


def _try_late_rank(found: Findings, first: RunRecord, rank: int) -> None:
    """Fail a crash, but only mention a timeout. Only the user knows how much skew the job has."""
    calls = [call for repeat in first.calls.candidate for call in repeat]
    if any(call.retries for call in calls) and all(call.operation != "sleep" for call in calls):
        return  # a minute of polling without a pause has millions of requests
    run = first.run.with_options("--start-skew", f"ranks:{rank}={_LATE}")
    label = f"rank {rank} starts late"
    candidate = found.result("candidate", run, label)
    has_failed = not (candidate.ok or has_met_limit(candidate) or is_refused(candidate))
    if not (has_failed and found.result("base", run, label).ok):
        return
    if has_crashed(candidate):
        _try(found, run, label)
    else:
        found.limits.append(
            f"All ranks started at once. Unlike the base, the candidate times out if rank {rank} "
            f"starts a minute late, as `{run.command()}` shows. To gate that, give --start-skew "
            "the spread of your launcher."
        )


def _judge_large_uneven_size(found: Findings, first: RunRecord) -> None:
    """Judge a little more than a third of the target. Pods, buildings and shards of the usual sizes
    all divide 98,304, and small jobs have only one of them.
    """
    third, label = found.spec.target // 3, "large uneven size"
    if found.has_refused_size:
        nranks = (third // _WHOLE_GROUPS + 1) * _WHOLE_GROUPS
    else:  # a prime number of hosts, of which the last is partly filled
        hosts = next(filter(_is_prime, count(third // _RANKS_PER_HOST + 1)))
        nranks = (hosts - 1) * _RANKS_PER_HOST + _RANKS_ON_LAST_HOST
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


def _is_prime(number: int) -> bool:
    return all(number % divisor for divisor in range(2, math.isqrt(number) + 1))
