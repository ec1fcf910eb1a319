"""What real profiles have handed to `decide`, in `recorded/NAME.json.xz`. To add a case:

python -m tests.unit.scaling.profile.recorded NAME profile --program ...
"""

import lzma
import re
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import msgspec

from emucoll.harness.cli.main import main
from emucoll.harness.results.analysis.curves import Curve, Estimate, Order
from emucoll.harness.scaling.profile.causes import run
from emucoll.harness.scaling.profile.causes.decide.decision import decide
from emucoll.harness.scaling.profile.causes.measure.line_times import Activity, LineTime, RunTimes
from emucoll.harness.scaling.profile.causes.model.blame import Blame, Cause
from emucoll.harness.scaling.profile.causes.model.breakdown import Breakdown, Impact
from emucoll.sim.causes.trail import Cost, Line

FOLDER = Path(__file__).with_suffix("")
_FOLDERS_OF_MACHINE = re.compile(r'"/(?:[\w.+-]+/)+')


class _Projected(NamedTuple):
    """An impact of the model, with its growth as a table."""

    cause: Cause
    cost: Cost
    time: Estimate
    order: Order
    growth: dict[int, Estimate]
    saturates: bool
    saves_s: float | None


class _Run(NamedTuple):
    without_lines: RunTimes
    lines: list[tuple[Activity, LineTime]]


class _Recording(NamedTuple):
    target: int
    entry: Line
    impacts: list[_Projected]
    traced_size: int
    traced: list[tuple[Cause, Cost, float]]
    runs: list[_Run]


class Evidence(NamedTuple):
    """The arguments of `decide`."""

    model: Breakdown
    runs: list[RunTimes]
    target: int
    entry: Line


def load(name: str) -> Evidence:
    text = lzma.decompress((FOLDER / f"{name}.json.xz").read_bytes())
    recording = msgspec.json.decode(text, type=_Recording)
    impacts = [
        Impact(
            cause,
            Blame.of(cost, time.value),
            time,
            Curve(growth.__getitem__, order, None),  # type: ignore[arg-type]
            saturates,
            saves_s,
        )
        for cause, cost, time, order, growth, saturates, saves_s in recording.impacts
    ]
    traced = {cause: Blame.of(cost, seconds) for cause, cost, seconds in recording.traced}
    total_s = sum(impact.seconds for impact in impacts)
    model = Breakdown(impacts, total_s, blames={recording.traced_size: traced})
    runs = [replace(times, lines=dict(lines)) for times, lines in recording.runs]
    return Evidence(model, runs, recording.target, recording.entry)


def save(name: str, model: Breakdown, runs: Sequence[RunTimes], target: int, entry: Line) -> None:
    sizes, traced_size = {target, *(times.n for times in runs)}, max(model.blames)
    impacts = [
        _Projected(
            impact.cause,
            impact.blame.main_cost,
            impact.time,
            impact.order,
            {n: impact.growth.estimate(n) for n in sizes},
            impact.saturates,
            impact.saves_s,
        )
        for impact in model.impacts
    ]
    path = model.blames[traced_size]
    traced = [(cause, blame.main_cost, blame.seconds) for cause, blame in path.items()]
    recorded = [_Run(replace(times, lines={}), list(times.lines.items())) for times in runs]
    recording = _Recording(target, entry, impacts, traced_size, traced, recorded)
    text = msgspec.json.encode(recording, enc_hook=lambda number: number.item()).decode()
    text = _FOLDERS_OF_MACHINE.sub('"', text)
    (FOLDER / f"{name}.json.xz").write_bytes(lzma.compress(text.encode()))


if __name__ == "__main__":
    case = sys.argv.pop(1)

    def save_and_decide(*evidence: object) -> Breakdown:
        save(case, *evidence[:4])  # type: ignore[arg-type]
        return decide(*evidence)  # type: ignore[arg-type]

    with patch.object(run, "decide", save_and_decide):
        main()
