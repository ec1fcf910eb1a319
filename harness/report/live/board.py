"""The present state of a running command, for its live page.

Runs post to the board, however deep within a sweep or a profile they are, and the page's thread
reads it. Without `--live` there is no board, and nothing is posted.
"""

import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar

import msgspec

from emucoll.harness.results.vitals import MAX_SLOWEST, Slow, Vitals

MAX_MOMENTS = 200
"""The most moments of which the ranks' phases are kept. Beyond it every second one is dropped."""


class Bar(msgspec.Struct, frozen=True):
    """A piece of work, the share of it that is done, and the seconds left if they are known."""

    text: str
    share: float
    left_s: float | None = None


class Figures(msgspec.Struct, frozen=True):
    """What a process does per second, and its levels."""

    rates: dict[str, float]
    levels: dict[str, float]


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """All that a live page shows at one moment."""

    elapsed_s: float
    run: str
    is_simulated: bool
    bars: list[Bar]
    moments: list[tuple[float, dict[str, int]]]
    """Real seconds since the run began, each with the number of ranks by phase."""
    ranks: Figures
    """The sum over all workers."""
    servers: dict[str, Figures]
    slowest: list[Slow]


class Board:
    """What was posted last. One thread posts, and others take snapshots."""

    def __init__(self) -> None:
        """Begin empty."""
        self._lock = threading.Lock()
        self._opened = time.monotonic()
        self.whole: Bar | None = None
        """The progress of a command that makes several runs."""
        self.begin_run("", is_simulated=False)

    def begin_run(self, title: str, is_simulated: bool) -> None:
        """Forget the run before."""
        with self._lock:
            self._title, self._is_simulated = title, is_simulated
            self._began = time.monotonic()
            self._stage: Bar | None = None
            self._moments: list[tuple[float, dict[str, int]]] = []
            self._vitals: dict[str, tuple[Vitals, Vitals]] = {}

    def post_phases(self, stage: Bar | None, phases: Mapping[str, int]) -> None:
        """Note how far the run is, and how many ranks are in each phase."""
        now_s = round(time.monotonic() - self._began, 2)
        with self._lock:
            self._stage, moments = stage, self._moments
            if len(moments) > 1 and moments[-1][0] - moments[-2][0] < now_s / MAX_MOMENTS:
                moments.pop()
            if len(moments) >= MAX_MOMENTS:
                del moments[1::2]
            moments.append((now_s, dict(phases)))

    def post_vitals(self, process: str, vitals: Vitals) -> None:
        """Note the figures of a process. One whose name begins with `worker` runs ranks."""
        with self._lock:
            _, before = self._vitals.get(process, (vitals, vitals))
            self._vitals[process] = before, vitals

    def snapshot(self) -> Snapshot:
        """Return the present state."""
        with self._lock:
            figures = {name: _figures(*pair) for name, pair in self._vitals.items()}
            workers = [figures.pop(name) for name in self._vitals if name.startswith("worker")]
            slow = [each for _, vitals in self._vitals.values() for each in vitals.slowest]
            return Snapshot(
                elapsed_s=time.monotonic() - self._opened,
                run=self._title,
                is_simulated=self._is_simulated,
                bars=[bar for bar in (self.whole, self._stage) if bar is not None],
                moments=list(self._moments),
                ranks=Figures(_add([w.rates for w in workers]), _add([w.levels for w in workers])),
                servers=figures,
                slowest=sorted(slow, key=lambda each: -each.seconds)[:MAX_SLOWEST],
            )


def _figures(before: Vitals, now: Vitals) -> Figures:
    """Return the rates between two reports. Totals begin anew when ranks are restarted."""
    passed_s = now.at_s - before.at_s
    rates = {
        name: max(0.0, total - before.totals.get(name, 0.0)) / passed_s
        for name, total in now.totals.items()
        if passed_s > 0
    }
    return Figures(rates, now.levels)


def _add(parts: list[dict[str, float]]) -> dict[str, float]:
    """Return the sum of each name's values."""
    sums: Counter[str] = Counter()
    for part in parts:
        sums.update(part)
    return dict(sums)


_board: ContextVar[Board | None] = ContextVar("board", default=None)


def current_board() -> Board | None:
    """Return the board of the running command; None if it has no live page."""
    return _board.get()


@contextmanager
def posting_to(board: Board) -> Iterator[None]:
    """Let all runs within the block post to `board`."""
    token = _board.set(board)
    try:
        yield
    finally:
        _board.reset(token)
