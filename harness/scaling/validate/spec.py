"""The specification of `emucoll validate`, and the runs that it needs."""

from collections.abc import Iterator

from emucoll.errors import UsageError
from emucoll.harness.scaling.validate_schema import (
    EMULATION,
    LATENCY_BOUND,
    REGIMES,
    Regime,
    ValidateSpec,
)
from emucoll.harness.spec.names import check_known_name
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.suggestions import unknown_name_error
from emucoll.loading import find_allgather, find_formation
from emucoll.plans.steps import Gather

MAX_REPEAT = 100
"""The largest accepted number of repeats."""
HOP_DELAY_S = 0.020
"""The delay of each message in a latency-bound run, in seconds."""
CONNECTING_HOP_DELAY_S = 0.040
"""The delay, in seconds, in runs that open connections. These need more CPU time per message, and
with a shorter delay the cores would not wait.
"""
EMULATION_STEPS = 512
"""The number of steps of an AllGather in the regime `emulation`. Latency-bound ones are
complete.
"""
SIZES: dict[Regime, tuple[int, ...]] = {EMULATION: (2048, 4096), LATENCY_BOUND: (8, 32, 128)}
"""The numbers of ranks in each regime."""
_DEADLINE_S = 300.0
"""The deadline of each run, in seconds."""


def check(spec: ValidateSpec) -> None:
    """Raise UsageError if the specification is invalid."""
    for regime in spec.regime:
        if regime not in REGIMES:
            raise unknown_name_error("regime", regime, REGIMES)
    if not 1 <= spec.repeat <= MAX_REPEAT:
        raise UsageError(f"--repeat is {spec.repeat}: expected 1 to {MAX_REPEAT}")
    # Loading a formation or an AllGather raises if it is the user's own and cannot be imported.
    for name in spec.formation:
        check_known_name("formation", name)
        find_formation(name)
    for name in spec.allgather:
        check_known_name("AllGather", name)
        find_allgather(name)
    if spec.out == "":
        raise UsageError("--out is empty: expected a file")


def held_out_runs(spec: ValidateSpec) -> Iterator[tuple[Regime, bool, Spec]]:
    """Yield (regime, checks_allgather, spec) for each run with which the model is checked. A run
    that checks its ring formation (bootstrap) instead does a single step of its AllGather.
    """
    for regime in REGIMES:
        if regime not in spec.regime:
            continue
        is_delayed = regime == LATENCY_BOUND
        for n in SIZES[regime]:
            for formation in spec.formations:
                delay_s = CONNECTING_HOP_DELAY_S if is_delayed else 0.0
                yield regime, False, _make_run_spec(n, delay_s, formation=formation, steps=1)
            for allgather in spec.allgathers:
                steps = None if is_delayed else EMULATION_STEPS
                # Opening connections takes more CPU, so only a longer delay keeps the cores idle.
                opens_connections = Gather("", find_allgather(allgather), 0).has_peers(n)
                delay_s = CONNECTING_HOP_DELAY_S if opens_connections else HOP_DELAY_S
                delay_s = delay_s if is_delayed else 0.0
                yield regime, True, _make_run_spec(n, delay_s, allgather=allgather, steps=steps)


def _make_run_spec(
    n: int,
    delay_s: float,
    formation: str = "tcpstore",
    allgather: str = "ring",
    steps: int | None = None,
) -> Spec:
    """Return the specification of one run. `delay_s` is the delay of each message in seconds."""
    return Spec(
        nranks=n,
        formation=formation,
        allgather=allgather,
        record_bytes=28,
        steps=steps,
        hop_delay_s=delay_s,
        driver="python",  # a calibration measures the costs of Python, not of the compiled engine
        deadline_s=_DEADLINE_S,
        handshake_s=_DEADLINE_S,
    )
