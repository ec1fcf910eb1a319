"""Trials whose costs a test declares, so that no machine is timed."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from emucoll.harness.scaling.estimate.child.process import OnStatus
from emucoll.harness.scaling.estimate.conclude import Estimate
from emucoll.harness.scaling.estimate.question import Question
from emucoll.harness.scaling.estimate.recording.calls import COMPUTE, Site
from emucoll.harness.scaling.estimate.recording.causes import Cause, CauseTime, Part
from emucoll.harness.scaling.estimate.recording.users_lines import Line
from emucoll.harness.scaling.estimate.search import Report, estimate
from emucoll.harness.scaling.estimate.trial import BusiestRank, Request, Status, Trial
from emucoll.harness.spec.run import Spec

TARGET, BUDGET_S, EVENT_S, MAX_BYTES = 98_304, 300.0, 2e-5, 8 * 2**30
WAITS, COMPUTES = Line("mine.py", 5, "main"), Line("mine.py", 9, "main")
PROGRAM = Spec(nranks=TARGET, program="mine:main", ranks_per_host=8)
OfSize = Callable[[int], float]


@dataclass
class Scripted:
    """A design in which each rank waits for the store, and may compute."""

    events: OfSize = lambda n: 10 * n
    size_bytes: OfSize = lambda n: 10_000 * n
    waiting_s: OfSize = lambda n: 1e-4 * n
    rank_s: OfSize = lambda n: 0.0
    """What each rank computes."""
    slowest_factor: float = 1.0
    """How much longer than the others one rank computes."""
    works: Callable[[int], bool] = lambda n: True
    stops_timings: bool = False
    start_s: float = 0.0
    """What a process takes to import the design with its packages."""

    def __call__(self, question: Question, request: Request, on_status: OnStatus) -> Trial:
        n, timing = request.n, request.timing
        if not self.works(n):
            return Trial(n=n, ending="failed", cpu_s=question.start_s)
        if request.is_only_formation:
            return Trial(n=n, ending="finished", kind="formation", reached_s=1.0)
        ranks, rank_s = len(timing.ranks) if timing else n, self.rank_s(n)
        simulating_s = 0.0 if timing else self.events(n) * EVENT_S
        cpu_s = min(self.start_s + simulating_s + ranks * rank_s, request.max_cpu_s)
        start_s = min(self.start_s, cpu_s)
        for second in range(int(cpu_s)):
            on_status(second, Status())
        is_stopped = cpu_s == request.max_cpu_s or bool(timing and self.stops_timings)
        waits = Cause(Site(WAITS, "get"), "traffic")
        causes = [CauseTime(waits, [Part((), "store-cpu", self.waiting_s(n))])]
        busiest = []
        if rank_s:
            computes = Cause(Site(COMPUTES, COMPUTE), "computation")
            if COMPUTES not in request.uncharged_lines:
                causes.append(CauseTime(computes, [Part((), "computation", rank_s)]))
            slowest_s = self.slowest_factor * rank_s
            busiest.append(BusiestRank((COMPUTES,), 0, slowest_s, False, ranks * rank_s, ranks))
        return Trial(
            n=n,
            ending="stopped" if is_stopped else "finished",
            kind="timing" if timing else "sampled",
            reached_s=sum(time.seconds for time in causes),
            causes=[] if timing else causes,
            busiest_ranks=busiest,
            uncharged_lines=request.uncharged_lines,
            work=min(simulating_s, cpu_s) / EVENT_S,
            cpu_s=cpu_s,
            start_s=start_s,
            running_s=cpu_s - start_s,
            grown_bytes=int(self.size_bytes(n)),
        )

    def estimate(self, report: Report = lambda *_: None, **options: Any) -> Estimate:
        question = Question(**{"run": PROGRAM, "max_bytes": MAX_BYTES, **options})
        return estimate(question, report, run=self)
