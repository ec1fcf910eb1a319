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

from emucoll.harness.report.phase_colours import phase_colours
from emucoll.harness.results.vitals import MAX_SLOWEST, Lateness, SlowMember, Vitals

MAX_MOMENTS = 200
"""The most moments of which the ranks' phases are kept. Beyond it every second one is dropped."""


class Bar(msgspec.Struct, frozen=True):
    """A piece of work, the share of it that is done, and the seconds left if they are known."""

    text: str
    share: float
    left_s: float | None = None


class Figures(msgspec.Struct, frozen=True):
    """A process's counters as rates per second, and its gauges (`levels`)."""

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
    colours: dict[str, str]
    """The colour of each phase. Phases that came after the colours had run out have none."""
    ranks: Figures
    """The sum over all workers."""
    servers: dict[str, Figures]
    slowest: list[SlowMember]


class Board:
    """The latest state of a command. One thread posts to it, and others take snapshots."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._command_began = time.monotonic()
        self.overall_progress: Bar | None = None
        """The progress of a command that makes several runs."""
        self._colours: dict[str, str] = {}
        """A phase keeps its colour through all runs of the command."""
        self.begin_run(title="", is_simulated=False)  # sets the attributes of a single run

    def begin_run(self, title: str, is_simulated: bool) -> None:
        """Clear what the previous run has posted, and start the clock of a new one."""
        with self._lock:
            self._title, self._is_simulated = title, is_simulated
            self._run_began = time.monotonic()
            self._stage_progress: Bar | None = None
            self._phase_history: list[tuple[float, dict[str, int]]] = []
            """Samples of the seconds since the run began, and the number of ranks by phase."""
            self._vitals: dict[str, tuple[Vitals, Vitals]] = {}
            """The previous and the latest counters of each process, by its name."""

    def post_phases(self, stage: Bar | None, phases: Mapping[str, int]) -> None:
        """Record the progress of the run's current `stage`, and add the number of ranks in each
        phase to the history. The history is thinned out to at most MAX_MOMENTS samples.
        """
        now_s = round(time.monotonic() - self._run_began, 2)
        with self._lock:
            self._stage_progress = stage
            if not phases.keys() <= self._colours.keys():
                self._colours = phase_colours(phases, earlier=self._colours)
            history = self._phase_history  # pairs of a time and the counts
            # The last sample is replaced until it is far enough from the one before it.
            if len(history) > 1 and history[-1][0] - history[-2][0] < now_s / MAX_MOMENTS:
                history.pop()
            if len(history) >= MAX_MOMENTS:
                del history[1::2]
            history.append((now_s, dict(phases)))

    def post_vitals(self, process: str, vitals: Vitals) -> None:
        """Record a process's latest counters, and keep the previous ones for computing rates."""
        with self._lock:
            # A process's first report also stands in for its previous one.
            _, previous = self._vitals.get(process, (vitals, vitals))
            self._vitals[process] = previous, vitals

    def snapshot(self) -> Snapshot:
        """Return all that the live page shows now. Each server has figures of its own; those of the
        worker processes, which run the ranks, are summed.
        """
        with self._lock:
            # `_vitals` has the pair of each process's last two reports.
            figures = {name: _rates_and_gauges(*pair) for name, pair in self._vitals.items()}
            workers = [figures[name] for name in figures if name.startswith("worker")]
            servers = {name: figures[name] for name in figures if not name.startswith("worker")}
            slow = [rank for _, latest in self._vitals.values() for rank in latest.slowest]
            rates = _sum_by_name([worker.rates for worker in workers])
            levels = _sum_by_name([worker.levels for worker in workers])
            return Snapshot(
                elapsed_s=time.monotonic() - self._command_began,
                run=self._title,
                is_simulated=self._is_simulated,
                bars=[
                    bar for bar in (self.overall_progress, self._stage_progress) if bar is not None
                ],
                moments=list(self._phase_history),
                colours=self._colours,
                ranks=Figures(rates, levels),
                servers=servers,
                slowest=_pick_slowest(slow),
            )


def _pick_slowest(candidates: list[SlowMember]) -> list[SlowMember]:
    """Return the candidates with the surest kind of lateness, those that are latest first. The
    other candidates are probably only waiting for these, perhaps from another worker.
    """
    for lateness in Lateness:
        if late := [member for member in candidates if member.lateness is lateness]:
            return sorted(late, key=lambda member: -member.seconds)[:MAX_SLOWEST]
    return []


def _rates_and_gauges(before: Vitals, now: Vitals) -> Figures:
    """Return the rate per second of each counter (`totals`) between two reports of a process, and
    its latest gauges (`levels`). There are no rates if no time has passed.
    """
    passed_s = now.at_s - before.at_s
    # Totals restart from 0 when the ranks are restarted, so a difference can be negative.
    rates = {
        name: max(0.0, total - before.totals.get(name, 0.0)) / passed_s
        for name, total in now.totals.items()
        if passed_s > 0
    }
    return Figures(rates, now.levels)


def _sum_by_name(parts: list[dict[str, float]]) -> dict[str, float]:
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
