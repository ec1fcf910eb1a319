"""Matches the errors in a launcher's log with the exits that the launcher reports.

Before `init_process_group`, and in old releases, a traceback has no rank. The launcher knows the
rank of each process that failed, but not the reason. Together they give both.
"""

import signal
from collections import defaultdict
from itertools import takewhile

from emucoll.harness.diagnosis.diagnose.events import Event, EventKind

_ERROR_KINDS = (EventKind.FAILED, EventKind.MISMATCH, EventKind.LOST_PEER, EventKind.TIMED_OUT)
_ERROR_EXIT_CODES = (1, -signal.SIGABRT)
"""The exit codes after an uncaught exception of Python, and of C++."""
_OWN_EXIT_CODES = range(2, 126)
"""The codes that a program chooses itself. Higher ones are the shell's."""
_MAX_NOTICE_DELAY_S = 60.0
"""How long vLLM may take to notice that a worker has failed."""


def explain_exits(events: list[Event], has_failed: bool) -> None:
    """Complete the events of one file: give errors the rank and time of the exit that they caused,
    and mark exits that a wait without a rank explains. `has_failed` says that a launcher reports a
    failure in this file.
    """
    _prefer_errors_of_workers(events)
    _prefer_errors_of_vllm_workers(events)
    # PyTorch aborts a process whose watchdog is stuck, whatever other processes have printed.
    stalled = {event.rank for event in events if event.kind is EventKind.STALLED} - {None}
    errors_by_rank: defaultdict[int | None, list[Event]] = defaultdict(list)
    for event in events:
        if event.launcher:  # it explains no exit of a rank
            continue
        if event.kind in _ERROR_KINDS and event.exit_code is None and not event.is_reported_by_peer:
            errors_by_rank[event.rank].append(event)
    # A program that catches its error, as argparse does, exits with a code of its own.
    has_last_words = any(not error.seems_survived for error in errors_by_rank[None][-1:])
    unexplained = []
    for ended in events:
        if ended.exit_code is None or ended.kind is EventKind.STOPPED or ended.rank is None:
            continue
        errors = errors_by_rank.get(ended.rank, [])
        if errors and (ended.exit_code in _ERROR_EXIT_CODES or not errors[-1].may_be_handled):
            _confirm(errors[-1], ended)
        elif ended.rank not in stalled and (
            ended.exit_code in _ERROR_EXIT_CODES
            or (has_last_words and ended.exit_code in _OWN_EXIT_CODES)
        ):
            unexplained.append(ended)
    # An error with a process id or a GPU finds its rank in another way.
    anonymous = [error for error in errors_by_rank[None] if error.pid is None and not error.bus]
    named = {
        error.what for rank in errors_by_rank if rank is not None for error in errors_by_rank[rank]
    }
    has_reason = any(
        not event.may_be_handled and event.exit_code != 1 and event.rank not in stalled
        for event in events
    )
    if has_failed and anonymous and not (has_reason or unexplained):
        _take_as_fatal(anonymous)  # Hydra catches the fatal exception to print it
    _match_anonymous_errors(
        anonymous, sorted(unexplained, key=lambda ended: not ended.is_first_of_host), named
    )


def assign_hosts_of_launchers(events: list[Event]) -> None:
    """Give the launchers' own errors the hosts of the tasks that exit as after an exception, if
    there is only one way to match them.
    """
    causes = {event.cause_key for event in events if event.launcher}
    if len(causes) != 1:
        return
    # Of interleaved tracebacks, only some show that they are a launcher's.
    errors = [event for event in events if event.cause_key in causes]
    exits = [event for event in events if event.exit_code == 1 and event.rank is None]
    if len(errors) == len(exits) and not any(error.host for error in errors):
        for error, ended in zip(errors, exits, strict=True):
            error.host = ended.host


def _take_as_fatal(errors: list[Event]) -> list[Event]:
    """Mark the last error as fatal, and its copies from other processes. Return these."""
    cause = errors[-1].cause_key
    alike = list(takewhile(lambda error: error.cause_key == cause, reversed(errors)))
    if any(not error.may_be_handled for error in alike):  # a process logs it, and raises it again
        alike = [error for error in alike if not error.may_be_handled]
    for error in alike:
        error.may_be_handled = False
    return alike[::-1]


def _prefer_errors_of_workers(events: list[Event]) -> None:
    """Take a worker's logged error as fatal if Ray then reports its death, and remove that report.
    A known error also counts if the driver then fails with an unknown one.
    """
    errors: dict[int | None, Event] = {}
    last: Event | None = None
    kept = []
    for event in events:
        known = event.recognized
        if event.has_signature("ray-worker-died"):
            # The driver's exception about the death names no process.
            if error := errors.get(event.pid) or (errors.get(None) if event.pid else last):
                error.may_be_handled = False
                error.pid, error.host = error.pid or event.pid, error.host or event.host
                continue
        elif event.kind is EventKind.FAILED and event.exit_code is None:
            is_fatal = not event.may_be_handled
            if is_fatal and known is None and last and last.recognized and last.work:
                last.may_be_handled = False
            if is_fatal or (event.pid and not event.seems_survived):
                last = errors[event.pid] = event
        kept.append(event)
    events[:] = kept


def _prefer_errors_of_vllm_workers(events: list[Event]) -> None:
    """Take the errors that vLLM's workers have logged as fatal, if it then reports their loss."""
    if (loss := next((e for e in events if e.has_signature("vllm-worker-died")), None)) is None:
        return
    # A server survives the errors of single requests, so only recent ones count.
    errors = [
        event
        for event in takewhile(lambda event: event is not loss, events)
        if event.kind is EventKind.FAILED
        and event.exit_code is None
        and not (loss.time_s and event.time_s and loss.time_s - event.time_s > _MAX_NOTICE_DELAY_S)
    ]
    for error in _take_as_fatal(errors) if errors else ():
        error.seems_survived = False


def _match_anonymous_errors(errors: list[Event], exits: list[Event], named: set[str]) -> None:
    """Assign errors without a rank to exits without a reason; torchrun's root cause comes first in
    `exits`. `named` has the errors that were also printed with a rank, of which these are copies.
    """
    fatal = [error for error in errors if not error.may_be_handled]
    was_handled = not fatal
    if was_handled and errors and exits:
        fatal = _take_as_fatal(errors) if errors[-1].kind is EventKind.FAILED else errors[-1:]
    own_kinds = EventKind.FAILED, EventKind.MISMATCH
    own = [error for error in fatal if error.kind in own_kinds and error.what not in named]
    waits = [error for error in fatal if error.kind not in own_kinds]
    causes = {error.cause_key for error in own}
    for error, ended in zip(own, exits, strict=False):
        # The match is beyond doubt only if there is no other exit or error to choose.
        is_unambiguous = len(exits) == len(own) and len(causes) == 1
        error.rank = ended.rank
        _confirm(error, ended)
        # An exception of Python, which has a call site, does not end in SIGABRT.
        fits_exit = ended.exit_code == 1 or error.work is None
        error.is_confirmed = is_unambiguous and fits_exit and ended.is_confirmed and not was_handled
    remaining = exits[len(own) :]
    if own and not waits:  # lines that processes print at the same moment run into each other
        for ended in remaining:
            if (ended.exit_code or 0) > 0:
                ended.kind, ended.what, ended.exit_code = own[0].kind, own[0].what, None
                ended.recognized, ended.is_confirmed = own[0].recognized, False
    # Timeouts explain any number of exits, since a log may be an excerpt. If there are fewer lost
    # connections than exits, the first exit is the one that the others noticed.
    if not any(wait.kind is EventKind.TIMED_OUT for wait in waits):
        remaining = remaining[max(0, len(remaining) - len(waits)) :]
    for index, ended in enumerate(remaining):
        wait = waits[min(index, len(waits) - 1)]
        ended.kind, ended.what, ended.advice = wait.kind, wait.what, wait.advice
        ended.recognized, ended.is_confirmed = wait.recognized, False


def _confirm(error: Event, ended: Event) -> None:
    """Note that the process which printed `error` has ended with `ended`."""
    error.is_confirmed = error.is_confirmed or (ended.is_confirmed and not error.may_be_handled)
    error.may_be_handled = False
    error.host, error.pid = error.host or ended.host, error.pid or ended.pid
    error.is_first_of_host = ended.is_first_of_host
    if error.time_s is None:
        error.time_s = ended.time_s
