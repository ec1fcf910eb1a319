"""An AllGather that is written as a coroutine, `async def name(comm)`, as a step of a plan.

A `Schedule` has formulas for its rounds and traffic. For a coroutine, a dry run counts them.
"""

import inspect
import math
from dataclasses import dataclass
from functools import lru_cache
from typing import ClassVar, Literal

from emucoll.collectives.comm import AllGatherFunction
from emucoll.collectives.dry_run import MAX_MESSAGES, DryRun, too_many_messages
from emucoll.collectives.schedule import Traffic
from emucoll.collectives.script import Script
from emucoll.errors import AlgorithmError, OverLimit, UsageError
from emucoll.hosts import RanksPerHost, host_sizes

_MIN_RANKS_TO_ESTIMATE = 4096
"""Above this size, two small dry runs first show whether the large one cannot finish."""
_ESTIMATE_HOSTS, _ESTIMATE_MIN_RANKS = 16, 128
_ESTIMATE_MARGIN = 4


@dataclass(frozen=True)
class CoroutineAllGather:
    """The function that each rank runs, and the hosts on which the ranks are."""

    function: AllGatherFunction
    name: str
    text: str = ""
    """A description in one line, for `emucoll allgathers`."""
    ranks_per_host: RanksPerHost = 1
    """A run puts its own hosts here (see `emucoll.plans.steps.on_hosts`)."""
    own_copy: AllGatherFunction | None = None
    """Runs a rank's own copy of `function`, if that may keep a state."""

    frames: ClassVar[Literal["bare"]] = "bare"
    flow: ClassVar[Literal["lockstep"]] = "lockstep"
    lanes: ClassVar[int] = 1

    @classmethod
    def of(cls, function: AllGatherFunction, name: str = "") -> CoroutineAllGather:
        """Return the AllGather of a user's function. Raises UsageError unless that is an
        `async def` with one parameter.
        """
        name = name or getattr(function, "__name__", "own")
        expected = "expected `async def NAME(comm)`"
        if not inspect.iscoroutinefunction(function):
            raise UsageError(f"AllGather {name}: it is not a coroutine function: {expected}")
        signature = inspect.signature(function)
        try:
            signature.bind("comm")
        except TypeError:
            parameters = ", ".join(signature.parameters)
            raise UsageError(f"AllGather {name}: it takes ({parameters}): {expected}") from None
        return cls(function, name)

    @property
    def start(self) -> AllGatherFunction:
        """What a rank calls to get its coroutine."""
        return self.own_copy or self.function

    def script(self, n: int) -> Script:
        """Return the messages of `n` ranks. Raises AlgorithmError, OverLimit, TooManyMessages."""
        return _script(self, n)

    def estimate_messages(self, n: int) -> float:
        """Extrapolate the number of messages of `n` ranks from two small sizes; 0 if that fails. A
        message with many ranges of blocks counts as several, as it does for the limit.
        """
        small = max(_ESTIMATE_MIN_RANKS, _ESTIMATE_HOSTS * max(host_sizes(self.ranks_per_host)))
        if 2 * small > _MIN_RANKS_TO_ESTIMATE // 4:
            return 0.0
        fewer, more = _count_messages(self, small), _count_messages(self, 2 * small)
        if not (fewer and more):
            return 0.0
        # Assume that messages grow as a power of n. Doubling the size reveals the exponent.
        return more * math.pow(n / (2 * small), math.log2(more / fewer))

    def rounds(self, n: int) -> int:
        """Return the length of the longest chain of messages that wait for each other."""
        return self.script(n).rounds

    def traffic(self, n: int, rounds: int, block_bytes: int) -> Traffic:
        """Return what a rank sends on average, rounded up."""
        messages, blocks = (-(-total // n) for total in self.script(n).totals)
        return Traffic(messages if block_bytes else 0, blocks * block_bytes, blocks)


@lru_cache(maxsize=8)
def _script(allgather: CoroutineAllGather, n: int) -> Script:
    if n > _MIN_RANKS_TO_ESTIMATE:
        messages = allgather.estimate_messages(n)
        if messages > _ESTIMATE_MARGIN * MAX_MESSAGES:
            raise too_many_messages(allgather.name, n, f"about {float(f'{messages:.1g}'):,.0f}")
    return _dry_run(allgather, n)


def forget_scripts() -> None:
    """Let the next script of each size be made by a new dry run."""
    _script.cache_clear()


def _dry_run(allgather: CoroutineAllGather, n: int) -> Script:
    return DryRun(allgather.name, allgather.start, n, allgather.ranks_per_host).run()


@lru_cache(maxsize=32)
def _count_messages(allgather: CoroutineAllGather, n: int) -> int:
    try:
        script = _dry_run(allgather, n)
    except AlgorithmError:  # the function need not be right for sizes that were not requested
        return 0
    except OverLimit as error:
        if error.limit != OverLimit.TURN:  # the large job would need even more
            raise
        return 0
    return max(len(script.senders), len(script.bounds) // 4)
