"""The specification of `emucoll validate`, and the runs that it needs."""

from collections.abc import Iterator
from typing import Literal, TypeAlias

import msgspec

from emucoll.collectives import ALLGATHERS
from emucoll.errors import UsageError
from emucoll.formation import FORMATIONS
from emucoll.harness.spec.names import refuse_unknown
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.suggestions import unknown_name_error
from emucoll.loading import find_formation, find_schedule

Regime: TypeAlias = Literal["emulation", "latency-bound"]
"""The conditions under which runs are measured, explained at the next two constants."""
EMULATION: Regime = "emulation"
"""The regime in which n ranks share this machine's cores, which are busy all the time."""
LATENCY_BOUND: Regime = "latency-bound"
"""The regime in which messages arrive late and cores wait, as on a cluster."""
REGIMES: tuple[Regime, ...] = (EMULATION, LATENCY_BOUND)
MAX_REPEAT = 100
"""The largest accepted number of repeats."""
HOP_DELAY_S = 0.020
"""The delay of each message in a latency-bound run, in seconds."""
CONNECTING_HOP_DELAY_S = 0.040
"""The delay, in seconds, in runs that open connections. These need more CPU time per message, and
with a shorter delay the cores would not wait.
"""
STEPS = 512
"""The number of steps of an AllGather in the regime `emulation`. Latency-bound ones are
complete.
"""
SIZES: dict[Regime, tuple[int, ...]] = {EMULATION: (2048, 4096), LATENCY_BOUND: (8, 32, 128)}
"""The numbers of ranks in each regime."""
_DEADLINE_S = 300.0
"""The deadline of each run, in seconds."""


class ValidateSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of the model to check."""

    regime: tuple[str, ...] = REGIMES
    formation: tuple[str, ...] = ()
    """The formations to check: names, or paths to the user's own. If `allgather` is empty as well,
    all built-in ones are checked.
    """
    allgather: tuple[str, ...] = ()
    """The AllGathers to check, in the same way."""
    repeat: int = 5
    """The number of times that each run is repeated."""
    calibration: str | None = None
    """The name or file of an earlier calibration. None: this machine is calibrated between the
    runs.
    """
    published: bool = False
    """True to compare the model with published times instead of runs."""
    out: str | None = None
    """The file in which the result is saved. None: it is not saved."""

    @property
    def formations(self) -> tuple[str, ...]:
        """The names of the formations to check."""
        everything = not self.formation and not self.allgather
        return tuple(FORMATIONS) if everything else self.formation

    @property
    def allgathers(self) -> tuple[str, ...]:
        """The names of the AllGathers to check."""
        everything = not self.formation and not self.allgather
        return tuple(ALLGATHERS) if everything else self.allgather


def check(spec: ValidateSpec) -> None:
    """Raise UsageError if the specification is invalid."""
    for regime in spec.regime:
        if regime not in REGIMES:
            raise unknown_name_error("regime", regime, REGIMES)
    if not 1 <= spec.repeat <= MAX_REPEAT:
        raise UsageError(f"--repeat is {spec.repeat}: expected 1 to {MAX_REPEAT}")
    for name in spec.formation:
        refuse_unknown("formation", name)
        find_formation(name)
    for name in spec.allgather:
        refuse_unknown("AllGather", name)
        find_schedule(name)
    if spec.out == "":
        raise UsageError("--out is empty: expected a file")


def held_out_runs(spec: ValidateSpec) -> Iterator[tuple[Regime, bool, Spec]]:
    """Yield the runs, each with its regime and True if it checks its AllGather, False if it checks
    its formation. The latter run a single step of an AllGather.
    """
    for regime in REGIMES:
        if regime not in spec.regime:
            continue
        for n in SIZES[regime]:
            for formation in spec.formations:
                late_s = CONNECTING_HOP_DELAY_S if regime == LATENCY_BOUND else 0.0
                yield regime, False, _make_run_spec(n, late_s, formation=formation, steps=1)
            for allgather in spec.allgathers:
                steps = STEPS if regime == EMULATION else None
                connects = bool(find_schedule(allgather).peers(n))
                late_s = CONNECTING_HOP_DELAY_S if connects else HOP_DELAY_S
                late_s = late_s if regime == LATENCY_BOUND else 0.0
                yield regime, True, _make_run_spec(n, late_s, allgather=allgather, steps=steps)


def _make_run_spec(
    n: int,
    late_s: float,
    formation: str = "tcpstore",
    allgather: str = "ring",
    steps: int | None = None,
) -> Spec:
    """Return the specification of one run. `late_s` is the delay of each message in seconds."""
    return Spec(
        nranks=n,
        formation=formation,
        allgather=allgather,
        record_bytes=28,
        steps=steps,
        hop_delay_s=late_s,
        driver="python",  # whose costs a calibration measures
        deadline_s=_DEADLINE_S,
        handshake_s=_DEADLINE_S,
    )
