"""The keys of a cluster file that describe a real job on it: the phases of NCCL's initialization
that no plan has, the start skew, NCCL's release and its channels. `emucoll calibrate --from-logs`
writes them, and so may a user.
"""

from collections.abc import Iterator, Mapping
from typing import Literal, TypeAlias

from emucoll.errors import UsageError
from emucoll.harness.spec.profiles.loader import Value
from emucoll.harness.spec.releases import parse_release
from emucoll.harness.spec.run import MAX_CHANNELS
from emucoll.harness.spec.skew import LateRanks, NormalSkew, StartSkew, UniformSkew
from emucoll.harness.spec.units import parse_start_skew

InitKind: TypeAlias = Literal["first_init", "later_init", "split_init"]
"""The first communicator of a process, a later one with a unique id of its own, or a split."""
INIT_KINDS: tuple[InitKind, ...] = ("first_init", "later_init", "split_init")
TIMERS = ("bootstrap", "kernels", "alloc", "topo", "graphs", "allgathers", "connections", "rest")
"""NCCL's timers under which a cluster may add time to a plan, in the order in which they end."""
SKEW, SKEW_FACTOR = "start.skew", "start.skew_factor"
VERSION, CHANNELS, LOGGED_RANKS = "nccl.version", "nccl.channels", "nccl.logged_ranks"


def timer_keys(given: Mapping[str, object], kind: InitKind) -> dict[str, str]:
    """Return, by timer, the key of `given` that a communicator of this kind pays. A split falls
    back on later communicators, and those on the first, but a process loads its kernels only once.
    Only the same kind has the same bootstrap: the first one also starts threads, and a split has no
    root.
    """
    keys: dict[str, str] = {}
    for fallback in INIT_KINDS[: INIT_KINDS.index(kind) + 1]:
        keys |= {timer: key for timer in TIMERS if (key := f"{fallback}.{timer}") in given}
    if kind != "first_init" and keys.get("kernels") == "first_init.kernels":
        del keys["kernels"]
    if f"{kind}.bootstrap" not in given:
        keys.pop("bootstrap", None)
    return keys


def start_skew(values: Mapping[str, Value], nranks: int) -> StartSkew | None:
    """Return the start skew of a job of `nranks` ranks; None if all start together. Raises
    UsageError.
    """
    if SKEW not in values:
        return None
    factor = values[SKEW_FACTOR].value if SKEW_FACTOR in values else 1.0
    match parse_start_skew(values[SKEW].words):
        case UniformSkew(high_s=high_s):
            return UniformSkew(high_s=factor * high_s) if high_s else None
        case NormalSkew(mean_s=mean_s, deviation_s=deviation_s):
            return NormalSkew(mean_s=factor * mean_s, deviation_s=factor * deviation_s)
        case LateRanks(late_s=late_s):
            # In a smaller job the numbers wrap round, and of two that meet the later one stays.
            by_delay = sorted(late_s.items(), key=lambda entry: entry[1])
            return LateRanks(late_s={rank % nranks: factor * late for rank, late in by_delay})


def find_job_mistakes(values: Mapping[str, Value]) -> Iterator[str]:
    """Yield a sentence for each of these keys whose value has the right form, but no meaning."""
    try:
        start_skew(values, nranks=1)
    except UsageError as error:
        yield f"{SKEW}: {error}"
    if VERSION in values and not parse_release(values[VERSION].words):
        yield f"{VERSION} is {values[VERSION].words!r}: expected a release, such as 2.27.7"
    if CHANNELS in values and values[CHANNELS].value > MAX_CHANNELS:
        yield f"{CHANNELS} is {values[CHANNELS].value:.0f}: expected at most {MAX_CHANNELS}"
