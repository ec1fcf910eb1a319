"""Extrapolates the times of messages, servers and sleeps to the target. This module is pure.

Each line is fitted by itself, so that a cost shows which is still small but grows fast. But lines
trade their shares of a queue, and the path may take other round trips at each size. Their total is
steadier, and so decides their sum.
"""

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from emucoll.harness.results.analysis.curves import Amount, Curve, add_up
from emucoll.harness.results.analysis.growth_models import MIN_POINTS
from emucoll.harness.runtime.ranks.state import START_SKEW
from emucoll.harness.scaling.estimate.fits import fit_largest
from emucoll.harness.scaling.estimate.recording.calls import CONNECT_PEERS, EXCHANGE, FORM
from emucoll.harness.scaling.estimate.recording.causes import Cause, CauseTime
from emucoll.harness.scaling.estimate.recording.users_lines import location_of
from emucoll.harness.scaling.estimate.trial import Trial

_CLEARLY_FASTER = 0.4
"""Lines that only trade their shares of a queue differ by less in the exponent of their growth."""


class Fitted(NamedTuple):
    """What a cause takes at the target."""

    seen: CauseTime
    """The cause in the largest run, but with the shares that its parts have at the target."""
    growth: Curve
    time: Amount


def with_allgathers_by_themselves(runs: Sequence[Trial]) -> list[Trial]:
    """Return the runs with those causes of their AllGather that can be extrapolated. Early ranks
    take some steps while others still look up their peers, and the largest run shows how many.
    """
    largest = next((run for run in runs[::-1] if run.allgather_alone), None)
    if largest is None:
        return list(runs)
    on_path_s = sum(time.seconds for time in largest.causes if _is_of_allgather(time))
    exposed_s = max(on_path_s, largest.allgather_s or 0.0)
    share = min(1.0, exposed_s / sum(time.seconds for time in largest.allgather_alone))

    def exposed(time: CauseTime) -> CauseTime:
        parts = (
            p._replace(seconds=share * p.seconds) if p.kind != "bytes" else p for p in time.parts
        )
        return time._replace(parts=list(parts))

    def by_itself(run: Trial) -> Trial:
        others = [time for time in run.causes if not _is_of_allgather(time)]
        causes = [*others, *map(exposed, run.allgather_alone)]
        return replace(run, causes=sorted(causes, key=lambda time: -time.seconds))

    return [by_itself(run) if run.allgather_alone else run for run in runs]


def extrapolate_waiting(
    runs: Sequence[Trial], target: int, formation_s: float = 0.0
) -> dict[Cause, Fitted]:
    """Return each cause of the largest run but its computation. `runs` have finished, and are in
    ascending order. `formation_s` is the time of the target's formation, if that has run alone.
    """
    waits = [time for time in runs[-1].causes if time.cause.activity != "computation"]
    fitted = {time.cause: _fit_cause(time, runs, target) for time in waits}
    for belongs in (_is_other_traffic, _is_of_allgather):
        sharing = {cause: each for cause, each in fitted.items() if belongs(each.seen)}
        fitted |= _fit_together(sharing, runs, target)
    if formation_s:
        steps = {c: each for c, each in fitted.items() if c.site.operation in (FORM, START_SKEW)}
        fitted |= _scaled_to(steps, Amount.exactly(formation_s))
    return fitted | _fit_busiest_sender(fitted, runs, target)


def _is_of_allgather(time: CauseTime) -> bool:
    return time.cause.site.operation in (EXCHANGE, CONNECT_PEERS)


def _is_other_traffic(time: CauseTime) -> bool:
    return time.cause.activity == "traffic" and not (time.is_polling or _is_of_allgather(time))


def _fit_sum(
    causes: Collection[Cause], runs: Sequence[Trial], target: int
) -> tuple[Curve, Amount, float]:
    """Return the growth of some causes together, their time, and the part of it for an AllGather's
    bytes. These are fitted apart, since latency hides them in a small job.
    """

    def fit(seconds_of: Callable[[CauseTime], float]) -> Curve:
        by_size = {
            run.n: sum(seconds_of(time) for time in run.causes if time.cause in causes)
            for run in runs
        }
        return fit_largest(by_size, target, is_measured=False)

    def bytes_s(time: CauseTime) -> float:
        return (
            time.seconds_of("bytes") if runs[-1].allgather_alone and _is_of_allgather(time) else 0
        )

    of_bytes, of_rest = fit(bytes_s), fit(lambda time: time.seconds - bytes_s(time))
    if not of_bytes.at(target):
        return of_rest, of_rest.estimate(target), 0.0
    growth = max(of_rest, of_bytes, key=lambda curve: curve.at(target))
    return (
        growth,
        add_up(curve.estimate(target) for curve in (of_rest, of_bytes)),
        of_bytes.at(target),
    )


def _fit_cause(seen: CauseTime, runs: Sequence[Trial], target: int) -> Fitted:
    growth, time, bytes_s = _fit_sum({seen.cause}, runs, target)
    seen_bytes_s = seen.seconds_of("bytes")
    if bytes_s and 0 < seen_bytes_s < seen.seconds:
        share = bytes_s / time.value
        of_bytes = share * seen.seconds / seen_bytes_s
        of_rest = (1 - share) * seen.seconds / (seen.seconds - seen_bytes_s)
        parts = [
            part._replace(seconds=part.seconds * (of_bytes if part.kind == "bytes" else of_rest))
            for part in seen.parts
        ]
        seen = seen._replace(parts=parts)
    return Fitted(seen, growth, time)


def _fit_together(
    sharing: dict[Cause, Fitted], runs: Sequence[Trial], target: int
) -> dict[Cause, Fitted]:
    """Return some causes with their fitted total. Return none if that total hides the
    faster growth of a line, or if it supports no figure.
    """
    if len(sharing) < 2 or len(runs) < MIN_POINTS:
        return {}
    growth, total, _ = _fit_sum(sharing.keys(), runs, target)
    if not total.is_supported:
        return {}
    for cause, each in sharing.items():
        is_faster = each.growth.order.power > growth.order.power + _CLEARLY_FASTER
        # What a line has only taken over from the others does not bend their total.
        if is_faster and 2 * _bend_s(sharing.keys(), runs) > _bend_s({cause}, runs) > 0:
            return {}
    factor = total.value / sum(each.seen.seconds for each in sharing.values())
    erratic = {
        cause: Fitted(each.seen, growth, total.scaled_to(factor * each.seen.seconds))
        for cause, each in sharing.items()
        if not each.time.is_supported or each.growth.order > growth.order
    }
    return _scaled_to(sharing | erratic, total)


def _bend_s(causes: Collection[Cause], runs: Sequence[Trial]) -> float:
    """Return how far the largest run lies above the straight line through the two before it."""
    (n1, s1), (n2, s2), (n3, s3) = (
        (run.n, sum(map(run.seconds_of, causes))) for run in runs[-MIN_POINTS:]
    )
    return s3 - s2 - (s2 - s1) * (n3 - n2) / (n2 - n1)


def _scaled_to(parts: dict[Cause, Fitted], total: Amount) -> dict[Cause, Fitted]:
    factor = total.value / (sum(each.time.value for each in parts.values()) or 1.0)
    return {
        cause: each._replace(time=total.scaled_to(factor * each.time.value))
        for cause, each in parts.items()
    }


def _fit_busiest_sender(
    fitted: dict[Cause, Fitted], runs: Sequence[Trial], target: int
) -> dict[Cause, Fitted]:
    """A process sends while it computes, so the slower of the two sets its pace. If that will be
    its network interface, return the line with the most bytes, which has to wait for them.
    """
    growth = fit_largest({run.n: run.sending_s for run in runs}, target, is_measured=False)
    sending = growth.estimate(target)
    excess_s = sending.value - sum(each.time.value for each in fitted.values())
    traffic = [each for each in fitted.values() if each.seen.cause.activity == "traffic"]
    if excess_s <= 0 or not traffic:
        return {}
    moved = {(c.location, c.operation): c.sent_bytes + c.received_bytes for c in runs[-1].calls}

    def bulk(each: Fitted) -> tuple[float, float]:
        line, operation = each.seen.cause.site
        # Only a program counts the bytes of each line.
        return moved.get((location_of(line), operation), 0), each.time.value

    seen, _, time = max(traffic, key=bulk)
    parts = [
        part._replace(kind="store-bytes" if "store" in part.kind else "bytes")
        for part in seen.parts
    ]
    return {
        seen.cause: Fitted(
            seen._replace(parts=parts), growth, sending.scaled_to(time.value + excess_s)
        )
    }
