"""Posts the course of a fault-tolerant job to the board of a live page."""

import time
from collections import Counter

from emucoll.faulttolerance.attempt import Attempt
from emucoll.harness.report.live.board import Bar, Board
from emucoll.harness.resilience.ft.spec import FtSpec, all_replicas
from emucoll.harness.results.vitals import VITALS_INTERVAL_S, Slow, Vitals


class JobWatch:
    """What each replica of a job was last heard to do."""

    def __init__(self, board: Board, spec: FtSpec) -> None:
        """Begin the job on `board`."""
        self._board, self._spec = board, spec
        self._doing = dict.fromkeys(all_replicas(spec), "starting")
        self._heard_s: dict[int, float] = {}
        self._newest: Attempt | None = None
        self._posted = 0.0
        title = f"{spec.replicas:,} × {spec.ranks_per_replica:,} ranks, {spec.steps:,} steps"
        board.begin_run(title, spec.world == "virtual")

    def note(self, replica: int, doing: str, now_s: float, attempt: Attempt | None = None) -> None:
        """Note what a replica does from `now_s` on, after `attempt` if it has made one."""
        is_news = self._doing[replica] != doing
        if is_news:
            self._post_phases()  # as it was until now, so that the chart has a step
        self._doing[replica], self._heard_s[replica] = doing, now_s
        if attempt is not None and (self._newest is None or attempt.step >= self._newest.step):
            self._newest = attempt
        if is_news:
            self._post_phases()
        self.post(now_s)

    def _post_phases(self) -> None:
        counts = Counter(self._doing.values())
        ranks = {name: count * self._spec.ranks_per_replica for name, count in counts.items()}
        self._board.post_phases(None, ranks)

    def post(self, now_s: float) -> None:
        """Post the job's figures, unless that was done a moment ago."""
        newest = self._newest
        if newest is None or time.monotonic() - self._posted < VITALS_INTERVAL_S:
            return
        self._posted = time.monotonic()
        self._post_phases()
        steps = newest.step + newest.committed
        self._board.whole = Bar(f"{steps:,} steps done", steps / self._spec.steps)
        slowest = [
            Slow(f"replica {replica}", self._doing[replica], now_s - heard_s)
            for replica, heard_s in self._heard_s.items()
        ]
        self._board.post_vitals(
            "workers", Vitals(at_s=now_s, totals={"steps": steps}, slowest=slowest)
        )
        view: dict[str, float] = {"epoch": newest.epoch, "replicas in view": len(newest.members)}
        self._board.post_vitals("coordinator", Vitals(at_s=now_s, levels=view))
