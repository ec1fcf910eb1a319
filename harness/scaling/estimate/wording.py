"""Puts an estimate into words: how its runs have ended, and why the target was not run."""

import linecache
import math
from collections import defaultdict
from collections.abc import Sequence

from msgspec.structs import replace

from emucoll.collectives.dry_run import MAX_MESSAGES
from emucoll.errors import RAISE_MEMORY_LIMIT
from emucoll.guard import MAX_CPU_S
from emucoll.harness.formatting import format_duration, format_size, join_words, pluralize
from emucoll.harness.scaling.estimate.conclude import Estimate
from emucoll.harness.scaling.estimate.ladder import ERROR_FACTOR, Ladder
from emucoll.harness.scaling.estimate.needs import Need
from emucoll.harness.scaling.estimate.recording.users_lines import Line, location_of
from emucoll.harness.scaling.estimate.schema import SizeRun
from emucoll.harness.scaling.estimate.size_runs import describe_failure, failed_run
from emucoll.harness.scaling.estimate.trial import Request, Trial

_SMALLER_TARGET = "Try a smaller --target."


def describe_run(trial: Trial, is_expected: bool = True) -> SizeRun:
    """Return how a sampled run has ended."""
    n, error, busy = trial.n, trial.error, trial.busy
    run = SizeRun(n=n, outcome="finished")
    if trial.ending == "failed" and error is not None:
        run = failed_run(n, error)
    elif trial.ending != "finished":
        reason = f"emucoll stopped it after {format_duration(trial.cpu_s)} of CPU time."
        if trial.ending == "out-of-memory":
            reason = (
                f"It needs more than the {format_size(trial.max_bytes)} of memory that "
                "emucoll may use on this machine."
            )
        elif error is not None:
            reason = describe_failure(error)
        # The memory of messages that are under way belongs to no line.
        is_in_emucoll = trial.ending == "out-of-memory" and not trial.computes_at(busy)
        location = location_of(busy[-1]) if busy and not is_in_emucoll else None
        if trial.allocating_line and 2 * trial.grown_bytes < trial.max_bytes:
            location = trial.allocating_line  # a single allocation was too large
        run = replace(run, outcome="too-slow", location=location, reason=reason)
        run = replace(run, is_expected=is_expected)
    computing_s: dict[str, float] = defaultdict(float)
    for busiest in trial.busiest_ranks:
        line = busiest.stack[-1]
        computing_s[linecache.getline(line.file, line.number).strip()] += busiest.all_ranks_s
    return replace(
        run,
        reached_s=trial.reached_s,
        shared=trial.shared,
        counts=trial.counts,
        sends=trial.sends,
        computing_s=dict(computing_s),
        allgather_s=trial.allgather_s,
        allgather_at_once_s=trial.allgather_at_once_s,
        store_content=trial.store_content,
        cpu_s=trial.cpu_s,
        peak_rss_bytes=trial.peak_rss_bytes,
    )


def describe_target(ladder: Ladder, was_interrupted: bool = False) -> SizeRun:
    """Return how the run of the target has ended, or why there was none."""
    run = _describe_target(ladder, was_interrupted)
    if run.outcome in ("too-slow", "not-tried"):
        return replace(run, reason=" ".join([run.reason or "", *_suggest_ranges(ladder)]))
    return run


def _suggest_ranges(ladder: Ladder) -> list[str]:
    """Return what to write in place of each list of blocks that grows with the job."""
    runs, sentences = ladder.finished(), []
    earlier = {each.line: each.length for run in runs[:-1] for each in run.long_lists}
    for line, rank, length, as_ranges in runs[-1].long_lists if runs else ():
        if as_ranges is not None and length > earlier.get(line, 0):
            sentences.append(
                f"At {location_of(Line(*line, function=''))}, rank {rank:,} of {runs[-1].n:,} "
                f"sends a list of {length:,} items, which is the same as `{as_ranges}`."
            )
    if sentences:
        sentences.append(
            "Send ranges instead, since one takes no longer to simulate than a single block. "
            "`comm.wrap` takes a range that goes past the last rank."
        )
    return sentences


def _describe_target(ladder: Ladder, was_interrupted: bool) -> SizeRun:
    question = ladder.question
    need, run = ladder.need(question.target), ladder.at_target
    if run is not None:
        ended = describe_run(run, is_expected=not ladder.is_surprise(run))
        if ended.outcome != "too-slow":
            return ended
        if run.ending == "out-of-memory":
            return replace(ended, remedy=RAISE_MEMORY_LIMIT)
        return replace(ended, remedy=_remedy_for_time(need))
    remedy, stopped = None, ladder.stopped
    if was_interrupted:
        reason = "The profile was interrupted."
    elif not question.runs_target:
        option = "--max-np" if question.largest_size < question.target else "-np"
        reason = f"The option {option} has limited the sizes."
    elif need.size_bytes > question.max_bytes:
        reason = (
            f"It would need about {format_size(need.size_bytes)} of memory, but emucoll may use "
            f"only {format_size(question.max_bytes)} on this machine."
        )
        remedy = RAISE_MEMORY_LIMIT
    elif need.messages > MAX_MESSAGES:
        reason = (
            f"Its AllGather would send more than the {MAX_MESSAGES:,} messages that emucoll can."
        )
        remedy = _SMALLER_TARGET
    elif stopped and (need.cpu_s <= question.budget_s or ladder.is_surprise(stopped[0])):
        reason = f"Not even {stopped[0].n:,} ranks have finished."
        remedy = _SMALLER_TARGET
    else:
        where = "" if need.line is None else f", mostly at {location_of(need.line)}"
        reason = (
            f"That would take about {format_duration(need.cpu_s)} of CPU time{where}, and --budget "
            f"is {question.budget_s:g}s."
        )
        if ERROR_FACTOR * need.cpu_s < MAX_CPU_S:
            reason += f" --budget {math.ceil(ERROR_FACTOR * need.cpu_s / 60)}min should do."
        remedy = _remedy_for_time(need)
    return SizeRun(n=question.target, outcome="not-tried", reason=reason, remedy=remedy)


def _remedy_for_time(need: Need) -> str | None:
    """Return what would let a run finish. None stands for `emucoll run`, which has more time."""
    return None if need.cpu_s < MAX_CPU_S else _SMALLER_TARGET


def describe_unfinished(run: SizeRun) -> str:
    """Return why a run is not complete."""
    subject = f"The run of {run.n:,} ranks"
    if run.outcome == "not-tried":
        return f"emucoll did not run {run.n:,} ranks. {run.reason or ''}".rstrip()
    if run.skipped:
        return describe_skipped(run)
    if run.outcome == "failed":
        where = "" if run.location is None else f" at {run.location}"
        return f"{subject} failed{where}. {run.reason}"
    text = f"{subject} did not finish. {run.reason}"
    if run.location is None:
        return text
    if run.is_expected:
        return f"{text} It had reached {run.location}."
    return f"{text} The line {run.location} needs far more than it does in small jobs."


def describe_skipped(run: SizeRun) -> str:
    """Return what a stored run of 0.9.0 or earlier has left out."""
    ranks = pluralize(len(run.timed_ranks), "rank")
    return f"With {run.n:,} ranks, only {ranks} executed {join_words(run.skipped)}."


def describe_shared(places: Sequence[str]) -> list[str]:
    """Return a sentence on the results that ranks have shared, if there are any."""
    if not places:
        return []
    return [
        f"Ranks with equal inputs shared the result of {join_words(places)}, and each was charged "
        "its time."
    ]


def describe_request(request: Request) -> str:
    """Return what is being done during a trial."""
    if request.timing is not None:
        return f"timing a few of {request.n:,} ranks"
    return f"simulating {'the formation of ' * request.is_only_formation}{request.n:,} ranks"


def explain_unfinished(estimate: Estimate) -> str | None:
    """Return why the target has not run to its end, and why there is no figure, if that is so."""
    ladder = estimate.ladder
    if ladder.has_finished_target:
        return None
    sentences = [describe_unfinished(target := describe_target(ladder))]
    if target.remedy == RAISE_MEMORY_LIMIT:
        sentences.append(f"Use fewer ranks. {RAISE_MEMORY_LIMIT}")
    for run in ladder.stopped[:1]:
        if run is not ladder.at_target:
            sentences.append(describe_unfinished(describe_run(run, not ladder.is_surprise(run))))
    if not estimate.total.is_supported and (impacts := estimate.breakdown.impacts):
        worst = max(
            impacts,
            key=lambda each: (each.has_stopped_run, not each.time.is_supported, each.time.value),
        )
        sentences.append(
            f"The runs of up to {ladder.finished()[-1].n:,} ranks do not show how the time at "
            f"{location_of(worst.cause.site.line)} grows."
        )
    return " ".join(sentences)


def describe_extrapolation(name: str, sizes: Sequence[int], why: str | None) -> str:
    """Return that the time of a design follows from smaller sizes."""
    return f"The time of {name} is extrapolated from up to {sizes[-1]:,} ranks. {why or ''}".strip()
