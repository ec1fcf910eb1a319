"""Shows how far a run in virtual time is: first how many ranks have formed, then how much of the
AllGathers is done.

No process watches a simulation, and reading a clock at each of its millions of events would slow it
down. So the progress is updated after a number of events, which the loop counts anyway; that number
is chosen so that about UPDATE_INTERVAL_S seconds pass between two updates.
"""

import time
from collections import Counter
from collections.abc import Callable

from emucoll.harness.formatting import pluralize
from emucoll.harness.report.live.board import Board, current_board
from emucoll.harness.report.progress import Progress
from emucoll.harness.results.vitals import Vitals
from emucoll.harness.runtime.ranks.frames import is_users, short_file_name, waiting_frames
from emucoll.harness.runtime.ranks.progress import StageTimeLeft, formed_share, share_with_groups
from emucoll.harness.runtime.ranks.state import count_checked_in, count_phases, slowest_ranks
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.runtime.simulation.strategy import is_vectorized
from emucoll.harness.runtime.state_machine import Stage
from emucoll.programs.program import PROGRAM
from emucoll.rank import Rank

UPDATE_INTERVAL_S = 1.0
"""The seconds between two updates, approximately."""
RANKS_PER_INTERVAL = 32_768
"""Counting so many ranks takes a hundredth of that time. Larger jobs get rarer updates."""
FIRST_UPDATE_EVENTS = 10_000
"""The number of events before the first update."""
MAX_INTERVAL_GROWTH = 4
"""The largest factor by which the number of events between two updates may grow from one update to
the next.
"""


_SAMPLED_RANKS, _SHOWN_PLACES = 200, 3
"""Looking at the stacks of so many ranks takes a few milliseconds."""


def describe_places(run: VirtualRun) -> str:
    """Return where most ranks are, such as `70% at main.py:12, 30% finished`, from a sample."""
    # An odd step keeps the sample from consisting of the first rank of each host or group.
    sample = run.ranks[:: len(run.ranks) // _SAMPLED_RANKS | 1]
    places = Counter(_place_of(run, rank) for rank in sample)
    shares = ((place, count / len(sample)) for place, count in places.most_common(_SHOWN_PLACES))
    return ", ".join(f"{share:.0%} {place}" for place, share in shares if share >= 0.01)


def _place_of(run: VirtualRun, rank: Rank) -> str:
    if run.totals[rank.slot]:
        return "finished"
    for frame in reversed(waiting_frames(run.task_of(rank))):
        if is_users(frame):
            return f"at {short_file_name(frame)}:{frame.f_lineno}"
    return f"in {run.trace.names[rank.phase]}" if rank.phase else "starting"


class SimulatedProgress:
    """Reports to `progress` how far `run` is, from its first event to its last round."""

    def __init__(
        self, run: VirtualRun, progress: Progress, clock: Callable[[], float] = time.monotonic
    ) -> None:
        """Add up the work of the run's AllGathers, and hook into the run, which has not begun yet.
        `clock` returns real time, in seconds.
        """
        self._run, self._progress, self._clock = run, progress, clock
        self._time_left = StageTimeLeft()
        self._last_update_s, self._events_at_last_update = clock(), 0
        self._total_rounds = self._done_rounds = 0
        self._bytes_to_send = 0
        """The bytes that all ranks together send in the AllGathers that are not vectorized."""
        self._bytes_sent_before_gathers: int | None = None
        """The bytes that had been sent before the first AllGather; None until it begins."""
        n, steps = run.spec.nranks, run.spec.steps
        for gather in run.plan.gathers:
            rounds = gather.rounds(n, steps)
            if is_vectorized(run.spec, run.setting, gather):
                # A schedule's lanes go through the rounds independently, so each counts.
                self._total_rounds += rounds * gather.schedule.lanes
            else:
                traffic = gather.schedule.traffic(n, rounds, gather.record_bytes)
                self._bytes_to_send += n * traffic.sent_bytes
        self._last_rounds_update_s = clock()
        self._live_page = current_board()
        if self._live_page is not None:
            self._live_page.begin_run(f"{n:,} ranks, {run.spec.label}", is_simulated=True)
        # The event loop calls `looks` when it has handled `looks_at` events.
        run.loop.looks_at, run.loop.looks = FIRST_UPDATE_EVENTS, self._on_events
        run.on_rounds = self._on_rounds

    def _on_events(self, events: int) -> int:
        """Update the progress after `events` events, and return the event count at which to do so
        again.
        """
        now = self._clock()
        events_since_update = events - self._events_at_last_update
        took_s = now - self._last_update_s
        self._last_update_s, self._events_at_last_update = now, events
        self._show_progress(now)
        interval_s = UPDATE_INTERVAL_S * max(1.0, self._run.spec.nranks / RANKS_PER_INTERVAL)
        # Scale the number of events so that the next interval takes about that long.
        growth = min(MAX_INTERVAL_GROWTH, interval_s / max(took_s, 1e-6))
        return events + max(1, int(events_since_update * growth))

    def _on_rounds(self, rounds: int) -> None:
        """Record that `rounds` more rounds of a vectorized AllGather have been computed, and show
        the progress unless that was done a moment ago.
        """
        self._done_rounds += rounds
        now = self._clock()
        if now - self._last_rounds_update_s >= UPDATE_INTERVAL_S / 2:
            self._last_rounds_update_s = now
            self._show_progress(now)

    def _show_progress(self, now: float) -> None:
        """Show the share of the current stage that is done, and its time left."""
        run, n = self._run, self._run.spec.nranks
        phases: Counter[str] = count_phases(run.ranks, run.totals, run.trace.names)
        if not run.outcome.forms_ring:  # so it is not known how far a rank has come
            requests = pluralize(run.trace.requests, "request")
            detail = f"{pluralize(n, 'rank')}: {describe_places(run)}; {requests} so far"
            self._progress.update(phases, n, PROGRAM, run.done / n, detail=detail)
        else:
            stage, share = run.outcome.stage, self._stage_share(phases)
            left_s = self._time_left.left_s(stage, share, now)
            self._progress.update(phases, n, stage.value, share, left_s)
        if self._live_page is not None:
            self._post_vitals(self._live_page)

    def _stage_share(self, phases: Counter[str]) -> float:
        """Return which share of the formation is done, or else of what follows it."""
        run, n = self._run, self._run.spec.nranks
        if run.outcome.stage is Stage.FORMING:
            checked_in = count_checked_in(phases, run.plan.front)
            # In a simulation all ranks start together: there is no start window.
            return formed_share(n, phases, checked_in, run.formed, together=True)
        gathered = self._gathered_share()
        return share_with_groups(gathered, run.done, n, has_groups=bool(run.spec.groups))

    def _post_vitals(self, board: Board) -> None:
        """Send the counters of ranks and servers to the live page, with the virtual time."""
        run, now_s = self._run, self._run.loop.time()
        messages = sum(network.counters.messages for network in run.networks)
        totals: dict[str, float] = {"ranks formed": run.formed, "messages": messages}
        if not run.outcome.forms_ring:
            del totals["ranks formed"]
        slowest = slowest_ranks(run.ranks, first=0, trace=run.trace, elapsed_s=now_s)
        board.post_vitals("workers", Vitals(at_s=now_s, totals=totals, slowest=slowest))
        stores = [] if run.store_network is None else [run.store_network]
        for name, networks in (("root", run.root_networks), ("store", stores)):
            if networks:
                totals = {"messages": sum(network.counters.messages for network in networks)}
                board.post_vitals(name, Vitals(at_s=now_s, totals=totals))

    def _gathered_share(self) -> float:
        """Return which share of the AllGathers is done. If some of them are simulated message by
        message, only the bytes of those count: vectorized rounds take almost no time in comparison.
        """
        if self._bytes_to_send:
            sent = sum(network.counters.bytes_sent for network in self._run.networks)
            if self._bytes_sent_before_gathers is None:  # the first call: the ring has just formed
                self._bytes_sent_before_gathers = sent
            return min(1.0, (sent - self._bytes_sent_before_gathers) / self._bytes_to_send)
        return self._done_rounds / self._total_rounds if self._total_rounds else 1.0
