"""Notes how close the store's waits come to their timeouts."""

from datetime import timedelta
from typing import Any, NamedTuple

from emucoll.harness.scaling.estimate.recording.users_lines import Line, line_of
from emucoll.programs.direct_connection import DirectConnection
from emucoll.wire.tcpstore import Request


class Wait(NamedTuple):
    """The call of a line that has used most of its timeout."""

    line: Line
    seconds: float
    timeout_s: float


class Timeouts:
    """The waits of one run of a program."""

    def __init__(self, expiring: Wait | None = None) -> None:
        """The calls at the line of `expiring` get only half of its seconds as their timeout."""
        self.expiring = expiring
        self.by_site: dict[int, Wait] = {}


class TimedConnection(DirectConnection):
    """A connection that reports its waits."""

    __slots__ = ("_timeouts",)

    def __init__(self, timeouts: Timeouts, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._timeouts = timeouts

    def exchange(self, wait: Request | None, timeout: timedelta, request: Request | None) -> Any:
        """See StoreConnection."""
        site, timeouts, timeout_s = self.site, self._timeouts, timeout.total_seconds()
        if wait is None or timeout_s <= 0:
            return super().exchange(wait, timeout, request)
        if timeouts.expiring and timeouts.expiring.line == line_of(site.code, site.line):
            timeout = timedelta(seconds=timeouts.expiring.seconds / 2)
        began_s = self._loop.now
        result = super().exchange(wait, timeout, request)
        seconds, longest = self._loop.now - began_s, timeouts.by_site.get(id(site))
        if longest is None or seconds / timeout_s > longest.seconds / longest.timeout_s:
            timeouts.by_site[id(site)] = Wait(line_of(site.code, site.line), seconds, timeout_s)
        return result
