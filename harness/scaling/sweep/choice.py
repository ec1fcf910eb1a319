"""Puts the ranking of a sweep into words: what to choose, and what that choice rests on."""

import math
from collections.abc import Iterator, Sequence

from emucoll.formation.lookup import LARGE_SHARE_OF_LOOKUP, PROVIDE_ADDRESSES
from emucoll.harness.formatting import as_sentence, format_duration, join_words, pluralize
from emucoll.harness.report.model import Row, Statement, Table, labelled
from emucoll.harness.results.schema import MIN_RATIO
from emucoll.harness.scaling.estimate.wording import describe_extrapolation, describe_shared
from emucoll.harness.scaling.project.verdict import (
    ERROR_ON_CLUSTERS,
    NOTABLE_SHARE,
    explain_two_way_rings,
)
from emucoll.harness.scaling.sweep.comparisons import (
    Comparison,
    Winner,
    find_winners,
    split_comparisons,
)
from emucoll.harness.scaling.sweep.schema import Standing, SweepResult
from emucoll.harness.scaling.sweep.spec import SweepSpec, list_combinations
from emucoll.harness.spec.options.run import DEFAULTS, RUN_OPTIONS_BY_KEY
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.workloads import workload_of

_NOT_PROJECTED = ("steps", "inject", "store", "root", "hop_delay", "restarts")
"""The options that change what the ranks of a run do, and that a projection does not have."""


def describe_choice(
    result: SweepResult, spec: SweepSpec, by_runs: Sequence[Standing]
) -> list[Statement]:
    """Name the best combination of each comparison, and rank all. `by_runs` is the ranking by the
    times of the runs, which also stands in for the one that an earlier release did not save.
    """
    ranking = result.ranking or by_runs
    is_projected = ranking[0].kind == "projected"
    if len(ranking) == 1 and not is_projected:
        return [Statement("largest", _describe_only(ranking[0]))]
    comparisons = split_comparisons(ranking, spec)
    leads: list[str] = []
    times: list[str] = []
    for comparison in comparisons:
        if len(comparison.standings) > 1:
            winners = [_describe_winner(winner, comparison) for winner in find_winners(comparison)]
            lead = _describe_quickest_allgather(comparison)
            leads += [*winners, lead or _describe_lead(comparison.standings, bool(winners))]
        times += _describe_leaders(comparison.standings)
    if leads and any(standing.kind == "measured" for standing in ranking):
        leads.append("Times on this machine name no winner for a cluster.")
    tables: list[Statement] = []
    for comparison in comparisons:
        text = f"By {describe_times(comparison.standings)}:"
        if comparison.conditions:
            text = f"With {comparison.conditions}, by {describe_times(comparison.standings)}:"
        table = _ranking_table(comparison, by_runs if is_projected else ())
        tables.append(Statement("" if tables else "ranking", text, table=table, keeps_table=True))
    shared = list(dict.fromkeys(place for standing in ranking for place in standing.shared))
    failures = (
        f"{standing.of} is ruled out: {standing.failure}."
        for standing in ranking
        if standing.failure
    )
    return [
        *labelled("best" if is_projected else "fastest", leads),
        *labelled("time", [*times, *_describe_lookup(comparisons), *describe_shared(shared)]),
        *tables,
        *labelled("limits", (_describe_unfinished(row) for row in ranking if row.unfinished)),
        *labelled("avoid", failures),
    ]


def _describe_winner(winner: Winner, comparison: Comparison) -> str:
    """Say that a formation or an AllGather is the right choice, whatever it is combined with."""
    noun = "formation" if winner.field == "formation" else "AllGather"
    scope = f" with {comparison.conditions}" if comparison.conditions else ""
    text = f"The {noun} {winner.name} is the fastest in every pairing{scope}"
    if not winner.leads:
        return f"{text}. The others are ruled out."
    factors = dict.fromkeys(f"{lead:.3g}" for lead in (min(winner.leads), max(winner.leads)))
    return f"{text}, by a factor of {' to '.join(factors)}."


def _describe_leaders(comparison: Sequence[Standing]) -> Iterator[str]:
    """Say where the time of the first two goes, and whether another formation or AllGather is
    quicker by itself.
    """
    working = [standing for standing in comparison if standing.failure is None]
    described = working[:2]
    for standing in working[2:]:
        least_s = min(row.formation_s or 0.0 for row in described)
        if standing.formation_s and MIN_RATIO["time"] * standing.formation_s < least_s:
            described.append(standing)
    yield from filter(None, map(_describe_parts, described))
    allgather_s = {row.of: parts[-1] for row in working if (parts := split_time(row))}
    if working and working[0].of in allgather_s:
        quickest = min(allgather_s, key=allgather_s.__getitem__)
        if MIN_RATIO["time"] * allgather_s[quickest] < allgather_s[working[0].of]:
            seconds = format_duration(allgather_s[quickest])
            yield f"The AllGather alone is quickest in {quickest}, where it adds {seconds}."


def _describe_quickest_allgather(comparison: Comparison) -> str | None:
    """Say which AllGather leads, if nothing else sets the first two combinations apart."""
    first, second = comparison.standings[:2]
    parts = split_time(first), split_time(second)
    if not comparison.specs or parts[0] is None or parts[1] is None or second.failure:
        return None
    specs = comparison.specs[first.of], comparison.specs[second.of]
    (*shared_s, first_s), (*other_shared_s, second_s) = parts[0], parts[1]
    is_rest_equal = math.isclose(sum(shared_s), sum(other_shared_s), rel_tol=2 * NOTABLE_SHARE)
    if specs[0].formation != specs[1].formation or specs[0].allgather == specs[1].allgather:
        return None
    if not is_rest_equal or first_s > second_s:
        return None
    how = "extrapolated" if first.extrapolated_from or second.extrapolated_from else "projected"
    text = f"Choose {first.of}."
    if second.is_best:
        best = [standing.of for standing in comparison.standings if standing.is_best]
        text = f"No AllGather clearly wins. {join_words(best)} are within the model's uncertainty."
    elif any(row.seconds is None and not row.failure for row in comparison.standings):
        text = f"Of those that were ranked, {first.of} leads."
    text += (
        f" At {pluralize(first.nranks, 'rank')}, {specs[0].allgather} adds "
        f"{format_duration(first_s)}, and {specs[1].allgather} {format_duration(second_s)} ({how})."
    )
    if first.quicker_share:
        text += f" The first is quicker on {first.quicker_share:.0%} of the cluster's samples."
    share = (second_s - first_s) / (first.seconds or math.inf)
    change = f"{share:.0%}" if share >= NOTABLE_SHARE else f"less than {NOTABLE_SHARE:.0%}"
    return (
        f"{text} Both first need {format_duration(sum(shared_s))} for the formation and the "
        f"addresses, so this choice changes the total by {change}."
    )


def _describe_parts(standing: Standing) -> str | None:
    """Say where the projected time of a combination goes."""
    computing = format_duration(standing.computing_s or 0.0)
    is_computing = (standing.computing_s or 0.0) > NOTABLE_SHARE * (standing.seconds or math.inf)
    if (parts_s := split_time(standing)) is None:
        return f"{standing.of} computes for {computing} (measured here)." if is_computing else None
    formation_s, lookup_s, rest_s = parts_s
    parts = [f"{format_duration(formation_s)} to form the ring"]
    if lookup_s:
        parts.append(f"{format_duration(lookup_s)} to look up addresses")
    parts.append(f"{format_duration(rest_s)} more for the AllGather")
    text = f"{standing.of} takes {join_words(parts)}."
    return f"{text} That includes {computing} of computation." if is_computing else text


def split_time(standing: Standing) -> tuple[float, float, float] | None:
    """Return the projected seconds of the formation, the lookup and the AllGather, if known."""
    if standing.seconds is None or standing.formation_s is None or standing.allgather_s is None:
        return None
    lookup_s = standing.lookup_s or 0.0
    rest_s = max(0.0, standing.seconds - standing.formation_s - lookup_s)
    return standing.formation_s, lookup_s, rest_s


def _describe_lookup(comparisons: Sequence[Comparison]) -> Iterator[str]:
    """Name the way out if emucoll's lookup takes a large share of a combination's time."""
    formations = []
    for comparison in comparisons:
        for standing in comparison.standings:
            share = (standing.lookup_s or 0.0) / (standing.seconds or math.inf)
            if standing.has_store_lookup and share > LARGE_SHARE_OF_LOOKUP and comparison.specs:
                formations.append(comparison.specs[standing.of].formation)
    if formations:
        names = join_words(list(dict.fromkeys(formations)))
        yield f"With {names}, every rank asks the store for its peers. {PROVIDE_ADDRESSES}"


def _describe_unfinished(standing: Standing) -> str:
    why = as_sentence(standing.unfinished or "")  # up to 0.9.0, a sweep has stored only a clause
    if standing.seconds is None:
        return f"{standing.of} is not ranked. {why}"
    return describe_extrapolation(standing.of, standing.extrapolated_from, why)


def explain_ranking(result: SweepResult, spec: SweepSpec) -> list[Statement]:
    """Say why AllGathers with fewer steps do not always win a projected ranking."""
    combinations = list_combinations(spec)
    is_ring: dict[str, bool] = {}
    for standing in result.ranking:
        run = combinations.get(standing.of)
        if run is None or run.allgather is None or standing.allgather_s is None:
            continue
        if workload_of(run).user_modules:  # a saved sweep has to open without them
            is_ring[run.allgather] = not standing.lookup_s
            continue
        gathers = resolve(run).plan.gathers
        is_ring[run.allgather] = not any(gather.has_peers(standing.nranks) for gather in gathers)
    reasons = explain_two_way_rings(is_ring.keys())
    others = [name for name in is_ring if not is_ring[name]]
    if others and any(is_ring.values()):
        reasons.append(
            f"With {join_words(others)}, ranks must first get the addresses of their peers, which "
            "a ring does not need. The projected time includes that, but the time that the "
            "AllGather adds does not."
        )
    return labelled("why", reasons)


def describe_target(
    result: SweepResult, spec: SweepSpec, by_runs: Sequence[Standing]
) -> list[Statement]:
    """Say what a projected ranking rests on, or else how to get one."""
    target = result.target
    if target is None:
        text = (
            "Nothing was projected, because an earlier release saved this sweep. To rank it for a "
            "large job, repeat the sweep with --resume."
        )
        return [Statement("target", text)]
    if target.why_not_projected is None:
        text = (
            f"The projected times come from a model of {join_words(target.clusters)}. On real "
            f"clusters, the model has missed most published times by {ERROR_ON_CLUSTERS}."
        )
        if any(standing.computing_s for standing in result.ranking):
            text += " What your code computes was measured on this machine."
        own = (workload for workload in map(workload_of, spec.runs) if workload.user_modules)
        if any(workload.forms_ring and not workload.supports("allgather") for workload in own):
            text += " Of your own plan, only the computation that it declares is included."
        if flags := list(_flags_left_out(spec)):
            text += f" Unlike the runs, the projection is without {join_words(flags)}."
        if target.commands:
            text += " For the details, run:"
    elif all(
        standing.kind == "simulated" and standing.nranks == target.nranks for standing in by_runs
    ):
        return []  # the runs themselves were simulated at the target
    else:
        text = f"Nothing was projected to {target.nranks:,} ranks"
        text += ", where the order can be different. " if len(by_runs) > 1 else ". "
        text += target.why_not_projected
        if any(run.steps for run in spec.runs):
            text += " The runs had only the first steps of each AllGather."
        if target.commands:
            text += " For the times at that size, run:"
    commands = (Statement("", command, is_command=True) for command in target.commands)
    return [Statement("target", text), *commands]


def describe_times(ranking: Sequence[Standing]) -> str:
    """Return what the times of a ranking have in common, such as `the measured time at 8 ranks`."""
    timed = [standing for standing in ranking if standing.seconds is not None]
    kinds, sizes = {standing.kind for standing in timed}, {standing.nranks for standing in timed}
    text = f"the {kinds.pop()} time" if len(kinds) == 1 else "the time"
    return f"{text} at {pluralize(sizes.pop(), 'rank')}" if len(sizes) == 1 else text


def format_time(standing: Standing, ranking: Sequence[Standing] = ()) -> str:
    """Return a combination's time, with what `describe_times` cannot say for the whole ranking."""
    if standing.seconds is None:
        return "-"
    timed = [standing for standing in ranking if standing.seconds is not None]
    text = format_duration(standing.seconds)
    if standing.extrapolated_from:
        text += " (extrapolated)"
    if standing.metric.endswith(".cpu_s"):
        text += " of CPU time per rank"
    if any(other.nranks != standing.nranks for other in timed):
        text += f" at {pluralize(standing.nranks, 'rank')}"
    if any(other.kind != standing.kind for other in timed):
        text += f" ({standing.kind})"
    return text


def _describe_only(standing: Standing) -> str:
    if standing.seconds is None:
        return "No run reported a time."
    size = pluralize(standing.nranks, "rank")
    return f"At {size} ({standing.kind}), {standing.of} took {format_time(standing)}."


def _describe_lead(comparison: Sequence[Standing], has_winner: bool) -> str:
    """Say which of some alternatives is the best, or that they are too close. `has_winner` is true
    if the verdict has already chosen a formation or an AllGather.
    """
    best = [standing for standing in comparison if standing.is_best]
    if not best and any(standing.unfinished for standing in comparison):
        return "emucoll cannot name a winner, because no working combination reached the target."
    if not best:
        return f"None of {join_words([standing.of for standing in comparison])} can be recommended."
    first, size = best[0], pluralize(best[0].nranks, "rank")
    names = join_words([standing.of for standing in best])
    if any(standing.nranks != first.nranks for standing in best):
        return f"{names} cannot be compared, because they have no size in common."
    if first.kind == "projected" and len(best) > 1:
        text = f"At {size}, {names} are within the model's uncertainty of each other."
        return text if has_winner else f"There is no clear winner. {text}"
    if len(best) > 1:
        return f"In the runs of {size} ({first.kind}), {names} were too close to call."
    text = f"In the runs of {size} ({first.kind}), {names} took {format_time(first)}."
    if first.kind == "projected":
        is_complete = all(row.failure or row.seconds is not None for row in comparison)
        text = f"Choose {names}." if is_complete else f"Of those that were ranked, {names} leads."
        how = "extrapolated" if first.extrapolated_from else "projected"
        text += f" At {size}, it would take {format_duration(first.seconds or 0.0)} ({how})."
    second = comparison[1]
    if second.failure is None and second.seconds and first.seconds:
        text += f" The next, {second.of}, needs {second.seconds / first.seconds:.3g} times as long."
        if first.kind == "measured" and any(one.low_s == one.high_s for one in (first, second)):
            text += " A single run can be slow by chance, so confirm this with --repeat 4."
    return text


def _ranking_table(comparison: Comparison, by_runs: Sequence[Standing]) -> Table:
    """Return a row for each combination. A projected ranking has the times `by_runs` beside it."""
    ranking = comparison.standings
    by_runs = [standing for standing in by_runs if standing.comparison == ranking[0].comparison]
    head = ["combination", "time"]
    has_allgathers = any(map(split_time, ranking))
    computes = any(
        (row.computing_s or 0.0) > NOTABLE_SHARE * (row.seconds or 0.0) for row in ranking
    )
    if by_runs:
        head = ["combination", "projected\ntime", "90%\ninterval"]
        head += ["AllGather\nadds"] if has_allgathers else []
        head += ["your code\ncomputes"] if computes else []
        what, _, size = describe_times(by_runs).removeprefix("the ").partition(" at ")
        head.append(f"{what}\nat {size}" if size else f"{what}\nof the runs")
    of_runs = {standing.of: standing for standing in by_runs}
    rows: list[Row] = []
    for index, (standing, name) in enumerate(zip(ranking, comparison.names(), strict=True)):
        row = [f"{_place(standing, index)} {name}", format_time(standing, ranking)]
        if by_runs:
            row.append(_format_durations(standing.low_s, standing.high_s))
            allgather_s = (split_time(standing) or (None,))[-1]
            row += [_format_durations(allgather_s)] if has_allgathers else []
            row += [_format_durations(standing.computing_s or None)] if computes else []
            row.append(format_time(of_runs[standing.of], by_runs))
        rows.append(row)
    return Table(head, rows)


def _place(standing: Standing, index: int) -> str:
    """Return the place in a comparison. Those too close to call share the first."""
    if standing.failure is not None or standing.seconds is None:
        return "--"
    return "1." if standing.is_best else f"{index + 1}."


def _format_durations(*seconds: float | None) -> str:
    return " to ".join(format_duration(value) for value in seconds if value is not None) or "-"


def _flags_left_out(spec: SweepSpec) -> Iterator[str]:
    for key in _NOT_PROJECTED:
        option = RUN_OPTIONS_BY_KEY[key]
        if any(getattr(run, option.name) != getattr(DEFAULTS, option.name) for run in spec.runs):
            yield option.flag
