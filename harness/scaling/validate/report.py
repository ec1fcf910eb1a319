"""Builds the report of `emucoll validate`: the model beside measured or published times."""

from collections.abc import Sequence
from statistics import median

from emucoll.harness.formatting import as_sentence, format_or_dash, pluralize
from emucoll.harness.report.model import Block, Line, Report, Section, Statement, Table, labelled
from emucoll.harness.results.saving import is_saved
from emucoll.harness.scaling.project.published import BASIS_LEGEND, TIMING_LINE_GUESS, is_miss
from emucoll.harness.scaling.validate.predict import CPU, FORMATION, STEP, WALL
from emucoll.harness.scaling.validate.scoreboard_report import (
    scoreboard_section,
    scoreboard_verdict,
)
from emucoll.harness.scaling.validate_schema import (
    EMULATION,
    LATENCY_BOUND,
    PublishedPhase,
    PublishedRatio,
    PublishedRow,
    RatioPoint,
    Regime,
    ValidatedPoint,
    ValidateResult,
)

_CONDITIONS: dict[Regime, str] = {
    EMULATION: "The ranks share this machine's cores, and keep them busy all the time.",
    LATENCY_BOUND: "Messages are delayed, so the ranks mostly wait, as they do on a cluster.",
}


def build_report(result: ValidateResult) -> Report:
    """Return the report of a comparison with runs on this machine, or with published times."""
    if result.published:
        totals: list[Block] = [
            _published_table(result.published),
            [_describe_published_ratio(ratio) for ratio in result.published_ratios],
            _published_phases_table(result.published_phases),
        ]
        return Report(
            result=result,
            title="Projected times compared with published times",
            verdict=scoreboard_verdict(result.scoreboard),
            setup=BASIS_LEGEND,
            sections=[
                Section("published", "The largest jobs", totals),
                scoreboard_section(result.scoreboard, result.scoreboard_summary),
            ],
            saved=_describe_saving(result),
        )
    setup: Block = "The model's costs were calibrated between the runs, with at most 1,024 ranks."
    if result.calibration is not None:
        setup = Line(f"The model's costs come from the calibration {result.calibration}.")
    return Report(
        result=result,
        title="Predicted times compared with runs that the model was not fitted to",
        verdict=_verdict(result),
        setup=setup,
        sections=[
            *(_regime_section(regime, result.points) for regime in _CONDITIONS),
            Section("ratios", "Bidirectional rings", [_ratios_table(result.ratios)]),
        ],
        saved=_describe_saving(result),
        explains_error=result.decided is False,
    )


def _describe_saving(result: ValidateResult) -> str:
    if result.spec is None or result.spec.out is None:
        return "Add --out FILE to save the result, for `emucoll project --validation FILE`."
    return f"The result {'is' if is_saved(result) else 'could not be'} saved in {result.spec.out}."


def _verdict(result: ValidateResult) -> list[Statement]:
    # The phases of a formation are parts of its whole time, so they would count twice.
    wholes = [point for point in result.points if point.phase in (FORMATION, STEP, CPU, WALL)]
    statements = labelled(
        "accuracy",
        (
            f"In the regime {regime}, {_describe_errors(points)}."
            for regime in _CONDITIONS
            if (points := [point for point in wholes if point.regime == regime])
        ),
    )
    if result.decided is not False or (error := result.error) is None:
        return statements
    undecided_reason = " ".join(as_sentence(text) for text in (error.what, error.next) if text)
    return [Statement("UNCLEAR", undecided_reason, is_failure=True), *statements]


def _describe_errors(points: Sequence[ValidatedPoint]) -> str:
    errors = [abs(point.error) for point in points]
    return (
        f"the median error of {pluralize(len(errors), 'prediction')} is {median(errors):.1%}, and "
        f"the worst is {max(errors):.1%}"
    )


def _regime_section(regime: Regime, points: Sequence[ValidatedPoint]) -> Section | None:
    """Return predicted beside measured times in one regime, then each phase's median error."""
    head = ["formation or AllGather", "n", "time of", "predicted\n(s)", "measured\n(s)", "error"]
    head += ["spread", "cores\nbusy"]
    rows = []
    by_phase: dict[str, list[ValidatedPoint]] = {}
    for point in points:
        if point.regime == regime:
            subject = point.formation or point.allgather or "", point.n, point.phase
            times = f"{point.predicted_s:.4g}", f"{point.measured_s:.4g}"
            busy = format_or_dash(point.cores_busy, ".0%")
            rows.append((*subject, *times, f"{point.error:+.1%}", f"{point.spread:.1%}", busy))
            by_phase.setdefault(point.phase, []).append(point)
    if not rows:
        return None
    table = Table(
        head, rows, caption=_CONDITIONS[regime], extra_text_columns=("time of",), is_data=True
    )
    summaries = [f"For {phase}, {_describe_errors(own)}." for phase, own in by_phase.items()]
    return Section(regime, f"Regime {regime}", [table, summaries])


def _ratios_table(ratios: Sequence[RatioPoint]) -> Table:
    rows = []
    for ratio in ratios:
        numbers = f"{ratio.predicted:.4f}", f"{ratio.measured:.4f}", f"{ratio.error:+.1%}"
        rows.append((ratio.allgather, ratio.base, ratio.n, *numbers))
    head = ("AllGather", "base", "n", "predicted", "measured", "error")
    caption = "Time of one step of an AllGather, divided by that of the base"
    return Table(head, rows, text_columns=2, caption=caption)


def _published_table(totals: Sequence[PublishedRow]) -> Block:
    """Return published total times beside the model's, then the basis of each system's figures."""
    head = ["system", "plan", "n", "published\n(s)", "projected\n(s)", "low\n(5%)", "high\n(95%)"]
    head += ["error", "interval", "basis"]
    rows, bases = [], []
    for total in totals:
        times = (total.published_s, total.projected_s, total.low_s, total.high_s)
        verdict = "inside" if total.inside else "OUTSIDE"
        agreement = f"{total.residual:+.1%}", "fitted" if total.fitted else verdict, total.basis
        seconds = (f"{time:.4g}" for time in times)
        rows.append((total.system, total.plan, total.n, *seconds, *agreement))
        if total.basis is not None:  # older results were stored without it
            bases.append(f"The times of {total.system} are {total.basis}. {total.based_on}")
    # All sizes of a system have the same basis, which is shown once.
    return [Table(head, rows, text_columns=0, is_data=True), *dict.fromkeys(bases)]


def _describe_published_ratio(ratio: PublishedRatio) -> str:
    verdict = "inside" if ratio.low <= ratio.published <= ratio.high else "OUTSIDE"
    basis = "" if ratio.basis is None else f" The ratio is {ratio.basis}. {ratio.based_on}"
    return (
        f"At {ratio.n:,} ranks, {ratio.base} is projected to take {ratio.projected:.3g} times as "
        f"long as {ratio.system} (90% interval {ratio.low:.3g} to {ratio.high:.3g}). The published "
        f"ratio is {ratio.published:.3g}, which is {verdict} that interval.{basis}"
    )


def _published_phases_table(phases: Sequence[PublishedPhase]) -> Block:
    """Return the phases of a published NCCL timing line beside the model's."""
    if not phases:
        return None
    head = ["phase", "published\n(s)", "projected\n(s)", "projected ÷\npublished"]
    head += ["verdict", "basis"]
    rows = []
    for phase in phases:
        numbers = f"{phase.published_s:.4g}", f"{phase.projected_s:.4g}", f"{phase.ratio:.2f}"
        rows.append((phase.phase, *numbers, "MISS" if is_miss(phase.ratio) else "ok", phase.basis))
    first = phases[0]  # all phases are of the same job
    caption = (
        f"The `Init timings` line of a real job with {first.n:,} ranks ({first.source}), compared "
        f"with the plan {first.plan}"
    )
    bases = dict.fromkeys(f"{phase.basis}: {phase.based_on}" for phase in phases)
    return [Table(head, rows, caption=caption), *bases, TIMING_LINE_GUESS]
