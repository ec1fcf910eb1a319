"""Runs a user's program (`--program`) on the ranks of one worker or simulation, and reports what it
did.
"""

import linecache
from collections.abc import Awaitable, Callable

from emucoll.harness.results.program import ProgramCall
from emucoll.harness.runtime.ranks.fault_injection import InjectedFault, RankFaults
from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.harness.runtime.rpc.messages import ProgramReport
from emucoll.harness.spec.resolved import Resolved
from emucoll.programs.calls import CallSite
from emucoll.programs.environment import MAX_PRINTED_LINES
from emucoll.programs.ports import PortTable
from emucoll.programs.process import Shared
from emucoll.programs.run import ProgramRun
from emucoll.rank import Job, Rank


class ProgramRanks(ProgramRun):
    """The run of a spec's program, with the spec's faults."""

    def __init__(
        self,
        resolved: Resolved,
        job: Job,
        faults: RankFaults,
        on_failure: Callable[[Rank, BaseException], None],
        on_output: Callable[[str], None],
        ports: PortTable | None,
        occupy_cpu: Callable[[Rank, float], Awaitable[None]] | None = None,
        make_shared: Callable[..., Shared] = Shared,
    ) -> None:
        """See `emucoll.programs.process.Shared` for the callbacks."""
        spec = resolved.spec
        assert resolved.program is not None
        shared = make_shared(
            job=job,
            hosts=spec.host_map,
            is_virtual=spec.world == "virtual",
            on_failure=on_failure,
            on_output=on_output,
            occupy_cpu=occupy_cpu,
            ports=ports,
            intra_host_delay_s=spec.intra_host_delay_s,
        )
        super().__init__(resolved.program, shared, spec.seed)
        self._faults = faults

    def start(self, rank: Rank) -> Awaitable[None]:
        """Return what runs the program on one rank."""
        if self._faults.raises(rank.rank):
            raise InjectedFault(f"--inject made rank {rank.rank} raise this exception")
        return self.run(rank)

    def report(self) -> ProgramReport:
        """Return what the ranks have done."""
        shared = self.shared
        return ProgramReport(
            calls=list(map(describe_site, shared.calls.sites)),
            cpu_s=dict(shared.cpu_s),
            greetings=shared.greetings,
            pings=shared.pings,
            exits=self.exits,
            hidden_lines=max(0, shared.printed_lines - MAX_PRINTED_LINES),
            full_queues=shared.full_queues,
        )


def describe_site(site: CallSite) -> ProgramCall:
    """Return the counts of a call site as a result has them."""
    file = site.code.co_filename
    return ProgramCall(
        file=short_path(file),
        line=site.line,
        function=site.code.co_qualname,
        operation=site.operation,
        code=linecache.getline(file, site.line).strip() or None,
        calls=site.calls,
        requests=site.requests,
        connections=site.connections,
        sent_bytes=site.sent_bytes,
        received_bytes=site.received_bytes,
        wait_s=site.wait_s,
        is_background=site.is_background,
        retries=site.retries,
    )
