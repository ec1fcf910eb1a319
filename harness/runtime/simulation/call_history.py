"""Keeps the calls that the ranks of a program make of the store, the network and files, and tells
idle polls from calls that achieve something.
"""

import reprlib
from collections import Counter, defaultdict
from dataclasses import dataclass

from emucoll.harness.results.recovery import RecentCall
from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.harness.runtime.simulation.call_names import name_call
from emucoll.programs.calls import RETURN, SLEEP, CallSite, LocalCall
from emucoll.programs.green import current_thread
from emucoll.programs.process import EmulatedProcess

MAX_RANKS = 64
"""The largest run whose calls are kept."""
_CALLS_PER_RANK, _CALLS_OF_SMALL_JOB = 6, 48
"""A failed run shows so many last calls of each rank, or so many together if that is more."""
_WRITES = frozenset(("set", "append", "multi_set", "delete_key", "queue_push", "barrier"))
"""The operations of the store that are never polls, even if they repeat."""
WITH_REPLY = frozenset(
    (
        *("add", "compare_set", "delete_key", "queue_pop", "barrier", "get", "multi_get"),
        *("check", "wait", "num_keys", "list_keys", "queue_len"),
    )
)
"""The operations that the store answers."""
_WAITING, _NOT_MADE = "was still waiting", "was not made"
_brief = reprlib.Repr()
_brief.maxstring = _brief.maxother = 60
_brief.maxlist = 3


@dataclass(slots=True, eq=False)
class HistoryEntry:
    """One call, which may not have ended yet."""

    rank: int
    restarts: int
    at_s: float
    site: CallSite
    name: str
    """The name by which a fault waits for it."""
    nth: int
    """The number of the rank's calls at this line so far, including this one."""
    arguments: tuple[object, ...]
    handles_sigterm: bool
    outcome: object = _NOT_MADE
    has_ended: bool = False
    repeats: int = 1


class CallHistory:
    """The calls of all ranks, without the idle polls.

    A call is an idle poll if its thread has made the same call with the same outcome before, and
    has neither written to the store nor seen anything new since then.
    """

    def __init__(self) -> None:
        self._calls: dict[HistoryEntry, None] = {}
        self._counts: Counter[tuple[int, str]] = Counter()
        self._polls: defaultdict[object, dict[object, HistoryEntry]] = defaultdict(dict)

    @property
    def calls(self) -> list[HistoryEntry]:
        """The calls in the order in which they began."""
        return list(self._calls)

    def add(
        self, process: EmulatedProcess, site: CallSite, arguments: tuple[object, ...]
    ) -> HistoryEntry:
        """Record a call that the running thread is about to make."""
        rank = process.rank
        name = name_call(site)
        self._counts[rank.rank, name] += 1
        nth = self._counts[rank.rank, name]
        handles_sigterm = process.handles_sigterm and process.end is None
        call = HistoryEntry(
            rank.rank,
            process.restarts,
            rank.clock.now(),
            site,
            name,
            nth,
            arguments,
            handles_sigterm,
        )
        self._calls[call] = None
        return call

    def begin(self, call: HistoryEntry, now_s: float) -> None:
        """Note that no fault has kept the rank from making a call."""
        call.at_s, call.outcome = now_s, _WAITING

    def end(self, call: HistoryEntry, now_s: float, outcome: object) -> None:
        """Record what a call of the running thread has returned or raised."""
        call.at_s = now_s
        if isinstance(outcome, BaseException):
            call.outcome = f"raised {type(outcome).__name__}"
        else:
            call.outcome, call.has_ended = outcome, True
        # Not the site itself: Python compiles the condition of a `while` loop twice.
        key = id(call.site.code), call.site.line, call.site.operation, repr(call.arguments)
        polls = self._polls[current_thread()]
        earlier = polls.get(key)
        is_on_file = isinstance(call.site, LocalCall) and call.site.operation != SLEEP
        if call.site.operation in _WRITES or (is_on_file and call.has_ended):
            polls.clear()
        elif earlier is not None and earlier.outcome == call.outcome:
            earlier.repeats += 1
            del self._calls[call]
        else:
            if earlier is not None:
                polls.clear()
            polls[key] = call

    def last_calls(self) -> list[RecentCall]:
        """Return the last calls of each rank, in the order of time."""
        by_rank: defaultdict[int, list[HistoryEntry]] = defaultdict(list)
        for call in self._calls:
            is_rest_of_write = call.site.operation == "half-write" and call.has_ended
            if call.site.operation != SLEEP and not is_rest_of_write:
                by_rank[call.rank].append(call)
        shown = max(_CALLS_PER_RANK, _CALLS_OF_SMALL_JOB // max(1, len(by_rank)))
        last = [call for calls in by_rank.values() for call in _most_telling(calls, shown)]
        return [_describe(call) for call in sorted(last, key=lambda call: call.at_s)]


def _most_telling(calls: list[HistoryEntry], count: int) -> list[HistoryEntry]:
    """Return a rank's last call at each line, and then its other last calls. A loop of heartbeats
    before a hang would otherwise push out the recovery that went wrong.
    """
    last_at_line = {(call.restarts, call.name): call for call in calls}
    by_worth = sorted(calls, key=lambda call: last_at_line[call.restarts, call.name] is call)
    chosen = set(by_worth[-count:])
    return [call for call in calls if call in chosen]


def locate(site: CallSite) -> str:
    """Return the `file:line` of a call."""
    return f"{short_path(site.code.co_filename)}:{site.line}"


def _describe(call: HistoryEntry) -> RecentCall:
    outcome = str(call.outcome)
    if call.has_ended:
        outcome = "returned" if call.outcome is None else f"returned {_show(call.outcome)}"
    text = f"{call.site.operation}({', '.join(map(_show, call.arguments))})"
    if call.site.operation == RETURN:
        text, outcome = "the program", outcome if call.has_ended else "had not returned"
    return RecentCall(
        rank=call.rank,
        restarts=call.restarts,
        at_s=call.at_s,
        location=locate(call.site),
        call=text,
        outcome=outcome,
        repeats=call.repeats,
    )


def _show(value: object) -> str:
    """Return a key or a value as the program would write it, or else its size."""
    if isinstance(value, list | tuple):
        more = ", …" if len(value) > _brief.maxlist else ""
        return f"[{', '.join(map(_show, value[: _brief.maxlist]))}{more}]"
    if not isinstance(value, bytes):
        return _brief.repr(value)
    text = value.decode(errors="replace")
    if "\N{REPLACEMENT CHARACTER}" in text:
        return f"<{len(value):,} bytes>"
    return _brief.repr(text.lstrip("/"))  # the store's client puts slashes before each key
