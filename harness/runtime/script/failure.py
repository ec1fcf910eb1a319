"""The ways in which a script's run can fail, and whose fault each of them is."""

import signal
from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.exit_codes import HARNESS, UNDECIDED, USAGE, WRONG
from emucoll.harness.formatting import format_bytes, format_duration, name_some
from emucoll.harness.report.rank_ranges import name_numbers
from emucoll.harness.results.schema import RunError
from emucoll.harness.results.state import STATE_VARIABLE, state_folder
from emucoll.harness.runtime.layer.limits import OVERLAY_ADVICE
from emucoll.harness.runtime.layer.places import DIRECT_VARIABLE
from emucoll.harness.runtime.script.lines import describe_line, name_caller, name_place
from emucoll.harness.runtime.script.messages import (
    CONNECT_OP,
    MESSAGE_OPS,
    CollectiveCall,
    Failed,
    Stack,
    Trust,
)
from emucoll.harness.runtime.script.recording import Event, Recording
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.script import MAX_REAL_RANKS

_SMALL_JOB = 16
"""Two hosts show more than one does."""


class ScriptStopped(Exception):
    """Ends a run. Each subclass words one cause."""

    def __init__(
        self,
        error: RunError,
        exit_code: int,
        ranks: Iterable[int] = (),
        undecided_reason: str | None = None,
    ) -> None:
        """The answers that `ranks` have read may have caused the failure. `undecided_reason` is
        another way in which the emulation may have caused it.
        """
        super().__init__(error.what)
        self._error, self._exit_code, self._ranks, self._undecided_reason = (
            error,
            exit_code,
            [*ranks],
            undecided_reason,
        )
        self._advice: str | None = None

    def _read_trust(self, recording: Recording) -> Trust:
        return max((recording.ranks[rank].read_trust for rank in self._ranks), default=Trust.EXACT)

    def explain(self, recording: Recording) -> tuple[RunError, int]:
        """Return the error and the exit code. The script is blamed only if nothing else can be."""
        undecided_reason, trust = (
            self._undecided_reason,
            recording.final_trust(self._read_trust(recording)),
        )
        if self._exit_code != WRONG or (undecided_reason is None and trust == Trust.EXACT):
            return self._error, self._exit_code
        inexact = _inexact_events(recording, self._ranks) if undecided_reason is None else []
        if undecided_reason is None:
            kind = "guessed" if trust == Trust.GUESSED else "fitted"
            place = f", such as that at {name_caller(inexact[-1].stack)}" if inexact else ""
            undecided_reason = f"The script had read a {kind} answer{place}, which may be wrong."
        what = f"emucoll cannot tell whether the script is at fault. {self._error.what}"
        advice = self._advice or _advise_settling_run(recording, inexact)
        error = replace(
            self._error, code=ErrorCode.UNDECIDED, what=what, cause=undecided_reason, next=advice
        )
        return error, UNDECIDED

    def add_undecided_reason(self, undecided_reason: str, advice: str | None = None) -> None:
        """Note a way in which the emulation may have caused the failure. One with its own `advice`
        takes the place of others.
        """
        if advice is not None or self._undecided_reason is None:
            self._undecided_reason, self._advice = undecided_reason, advice

    def error_if_answers_hold(self) -> RunError | None:
        """Return the script's error, unless something but an inexact answer may be its cause."""
        return self._error if self._exit_code == WRONG and self._undecided_reason is None else None


def _inexact_events(recording: Recording, ranks: Iterable[int]) -> list[Event]:
    events = (event for rank in ranks for event in recording.ranks[rank].events.values())
    return [event for event in events if any(verdict.trust for verdict in event.verdicts)]


def _advise_settling_run(recording: Recording, inexact: list[Event]) -> str:
    """Name a run in which the answers are exact, if possible at the same size."""
    if not recording.has_absent_ranks:
        return (
            "If the script loads a checkpoint, save that with --real all, too. To stop before this "
            "place, use --until."
        )
    if recording.nranks <= MAX_REAL_RANKS:
        return "To settle this, let every rank run, with --real all."
    needed = {0}
    for group in {event.group for event in inexact}:
        needed.update(recording.members[group][: MAX_REAL_RANKS + 1].tolist())
    if inexact and len(needed) <= MAX_REAL_RANKS:
        ranks = ",".join(map(str, sorted(needed)))
        return f"To settle this, run all members of the groups involved, with --real-ranks {ranks}."
    return (
        f"Try -np {_SMALL_JOB} --real all, where all answers are exact. If the script fails there "
        f"too, it is at fault. If it does not, it may still fail among {recording.nranks:,} ranks. "
        "To settle that, let it compute the uncertain answer for all ranks itself, and run it "
        "again at this size."
    )


def _describe_call(call: CollectiveCall) -> str:
    details = [call.signature] if call.signature and call.label == call.op else []
    if call.peer is not None:
        details.append(f"{'peer' if call.op in MESSAGE_OPS else 'root'} {call.peer}")
    elif call.op == "recv":
        details.append("from any source")
    what = f"{call.label} ({', '.join(details)})" if details else call.label
    return f"{what} at {name_caller(call.stack)}"


def describe_placeholder_read(stack: Stack) -> str:
    """Return why the values that a script has read at this place are not real."""
    return (
        f"At {name_caller(stack)}, the script read a placeholder instead of a tensor's values. "
        "They come from an operator that is too large for the CPU, or that only a GPU can run."
    )


class RankFailed(ScriptStopped):
    """The script has raised an exception on a rank."""

    def __init__(self, rank: int, failed: Failed) -> None:
        place = f" at {name_caller(failed.stack)}" if failed.stack else ""
        error = RunError(
            code=ErrorCode.RANK_RAISED,
            what=f"Rank {rank} failed{place} with {failed.what}",
            rank=rank,
            traceback=failed.traceback,
        )
        if failed.blame == "emulation":
            error = replace(
                error,
                code=ErrorCode.CANNOT_EMULATE,
                what=f"emucoll cannot emulate what rank {rank} does{place}. {failed.what}",
                next="This is a limit of emucoll. To test the code before it, use --until.",
            )
        elif failed.blame == "environment":
            advice = (
                "Install what the script imports into the same environment as emucoll. If a "
                "package needs CUDA, as flash-attn does, put a stand-in for it on PYTHONPATH. The "
                'guide "Test your training script" has one.'
            )
            error = replace(error, code=ErrorCode.IMPORT_FAILED, next=advice)
        elif failed.blame == "memory":
            what = f"Rank {rank} asked for more memory than this machine has{place}."
            error = replace(_out_of_memory(rank, what), evidence=failed.what)
        elif failed.blame == "disk":
            error = RunError(
                code=ErrorCode.DOES_NOT_FIT,
                what=f"Rank {rank} could not write a file{place}, because the disk is full.",
                evidence=failed.what,
                cause=f"The real ranks write their files below {state_folder()} until they end.",
                next=f"Free some space, move that with {STATE_VARIABLE}, or use a smaller model.",
                rank=rank,
            )
        elif failed.overflow is not None:
            cause = f"The result of the reduction at {name_caller(failed.overflow)} has overflowed."
            error = replace(error, cause=cause)
        undecided_reason = failed.undecided_reason
        if failed.placeholder_read is not None:
            undecided_reason = describe_placeholder_read(failed.placeholder_read)
        super().__init__(
            error, WRONG if failed.blame == "script" else USAGE, [rank], undecided_reason
        )
        self.rank, self.failed = rank, failed

    def _read_trust(self, recording: Recording) -> Trust:
        return self.failed.trust

    def may_come_from_late_start(self, recording: Recording) -> bool:
        """Return whether barriers have not held the other ranks back for this one."""
        is_open = self.failed.blame == "script" and not self.failed.is_refusal
        return is_open and recording.ranks[self.rank].is_late

    def explain(self, recording: Recording) -> tuple[RunError, int]:
        """Also consider that the rank has started late."""
        error, exit_code = super().explain(recording)
        if exit_code in (WRONG, UNDECIDED) and self.failed.damage is not None:
            advice = "Remove that checkpoint, and let the script save it again."
            return replace(error, cause=self.failed.damage, next=advice), exit_code
        if exit_code == UNDECIDED and self.failed.placeholder_read is not None:
            advice = "To have its values computed, use a smaller model or smaller tensors."
            return replace(error, next=advice), exit_code
        is_best_reason = exit_code == WRONG or (
            self._undecided_reason is None and "[Errno" in error.what
        )
        if not (is_best_reason and self.may_come_from_late_start(recording)):
            return error, exit_code
        self._undecided_reason = (
            f"Rank {self.rank} started late, so the other ranks may have changed files before it "
            "had passed the barriers."
        )
        error, exit_code = super().explain(recording)
        ranks = ",".join(map(str, sorted(recording.ranks)))
        advice = f"To start the real ranks together, add --real-ranks {ranks}."
        return replace(error, next=advice), exit_code


class WriteRefused(ScriptStopped):
    """The script has gone on after the namespace refused a write, which a real job would allow."""

    def __init__(self, cause: str) -> None:
        error = RunError(
            code=ErrorCode.UNDECIDED,
            what="emucoll cannot tell whether the script works, because it could not write a file.",
            cause=cause,
            next=OVERLAY_ADVICE,
        )
        super().__init__(error, UNDECIDED)


class OutdatedFilesOpened(ScriptStopped):
    """Without an overlay, native code has used real files in place of the script's versions."""

    def __init__(self, paths: list[str]) -> None:
        self.cause = (
            f"Native code or another program has opened the real {name_some(paths)}, which the "
            "script had changed only in emucoll's private layer."
        )
        self.advice = (
            "Let emucoll mount an overlay there. If no warning says how, name that folder in an "
            f"argument. To let the script change it directly, name it in {DIRECT_VARIABLE}."
        )
        error = RunError(
            code=ErrorCode.UNDECIDED,
            what="emucoll cannot tell whether the script works, because it may have used outdated "
            "files.",
            cause=self.cause,
            next=self.advice,
        )
        super().__init__(error, UNDECIDED)


def _out_of_memory(rank: int, what: str) -> RunError:
    return RunError(
        code=ErrorCode.DOES_NOT_FIT,
        what=what,
        cause="The real ranks share this machine's memory.",
        next="Use fewer ranks or a smaller model. `emucoll profile --script` shows from smaller "
        "jobs how the memory grows.",
        rank=rank,
    )


class OutOfMemory(ScriptStopped):
    """The real ranks are about to exhaust this machine's memory."""

    def __init__(self, rank: int, stack: Stack, rss_bytes: int, limit_bytes: int) -> None:
        what = (
            f"The real ranks reached the {format_bytes(limit_bytes)} of memory that they may use "
            f"here. Rank {rank} had {format_bytes(rss_bytes)}, and was at "
            f"{name_place(describe_line(stack))}."
        )
        super().__init__(_out_of_memory(rank, what), USAGE)


class RankDied(ScriptStopped):
    """A rank's process has ended without a word."""

    def __init__(self, rank: int, status: int, stack: Stack) -> None:
        how = f"with status {status}" if status >= 0 else f"by {signal.Signals(-status).name}"
        place = f" at {name_caller(stack)}" if stack else ""
        error = RunError(
            code=ErrorCode.PROCESS_LOST,
            what=f"The process of rank {rank} ended {how}{place}.",
            cause="Native code may have expected a real GPU." if stack else None,
            rank=rank,
        )
        # PyTorch aborts if it meets a device that its build lacks where it cannot raise an error.
        if status == -signal.SIGABRT and stack:
            advice = "This may be a limit of emucoll. To test the code before it, use --until."
            super().__init__(replace(error, code=ErrorCode.UNDECIDED, next=advice), UNDECIDED)
        else:
            super().__init__(error, HARNESS)


class Disagreement(ScriptStopped):
    """Two ranks have made calls that do not fit together."""

    def __init__(
        self,
        first_rank: int,
        first: CollectiveCall,
        rank: int,
        call: CollectiveCall,
        cause: str = "All members of a group must call the same collectives in the same order.",
    ) -> None:
        (a, call_a), (b, call_b) = sorted([(first_rank, first), (rank, call)], key=lambda x: x[0])
        text_a, text_b = _describe_call(call_a), _describe_call(call_b)
        calls = f"Rank {a} calls {text_a}, but rank {b} calls {text_b}."
        if text_a == text_b:
            calls = f"It is {text_a}, on {name_numbers('rank', sorted({a, b}))}."
        error = RunError(
            code=ErrorCode.COLLECTIVE_MISMATCH,
            what=f"The ranks disagree about {_subject(call)}. {calls}",
            cause=cause,
            rank=b,
            peer=a,
        )
        super().__init__(error, WRONG, [a, b])


def _subject(call: CollectiveCall) -> str:
    if call.op == CONNECT_OP:
        return "a group"
    return "a message" if call.op in MESSAGE_OPS else "a collective"


class MissedSplit(ScriptStopped):
    """Not all ranks have called `new_group`, although that splits the default communicator."""

    def __init__(self, rank: int, stack: Stack, other: int) -> None:
        error = RunError(
            code=ErrorCode.COLLECTIVE_MISMATCH,
            what=f"The ranks disagree about a group. Rank {rank} calls new_group at "
            f"{name_caller(stack)} more often than rank {other}.",
            cause="When the default group has a device, each new group is split off it. All ranks "
            "have to take part in that, including those that are not members.",
            rank=other,
            peer=rank,
        )
        super().__init__(error, WRONG, [rank, other])


class MissingRank(ScriptStopped):
    """A rank has ended although another one waits for it."""

    def __init__(self, waiting: int, call: CollectiveCall, ended: int) -> None:
        error = RunError(
            code=ErrorCode.COLLECTIVE_MISMATCH,
            what=f"The ranks disagree about {_subject(call)}. Rank {waiting} calls "
            f"{_describe_call(call)}, but rank {ended} has reached the script's end without it.",
            rank=ended,
            peer=waiting,
        )
        super().__init__(error, WRONG, [waiting, ended])


class Unanswerable(ScriptStopped):
    """An object has to come from a rank that cannot run."""

    def __init__(self, rank: int, call: CollectiveCall, source: int) -> None:
        error = RunError(
            code=ErrorCode.UNDECIDED,
            what=f"emucoll cannot tell what rank {rank} receives in {_describe_call(call)}.",
            cause=f"Rank {source} does not run, and no real rank sends anything like it.",
            next=f"Add rank {source} to --real-ranks.",
            rank=rank,
        )
        super().__init__(error, UNDECIDED)


class Deadlock(ScriptStopped):
    """All real ranks wait for each other."""

    def __init__(
        self, waits: Mapping[int, tuple[CollectiveCall, list[int]]], is_ring: bool = False
    ) -> None:
        """`waits` has each rank's call, and the real ranks that it waits for. In a ring, the absent
        ranks wait in the same way.
        """
        ranks_by_place: dict[str, list[int]] = {}
        for rank, (call, _) in sorted(waits.items()):
            ranks_by_place.setdefault(_describe_call(call), []).append(rank)
        places = (
            f"{name_numbers('rank', ranks)} in {place}" for place, ranks in ranks_by_place.items()
        )
        calls = [call for call, _ in waits.values()]
        cause = "Ranks that share several groups must use them in the same order."
        if all(call.op in MESSAGE_OPS for call in calls):
            cause = (
                "A send or a receive waits for the other end. Let one side go first, or put both "
                "directions into one batch_isend_irecv."
            )
        error = RunError(
            code=ErrorCode.HANG,
            what=f"The ranks wait for each other: {'; '.join(places)}.",
            cause=cause,
            rank=min(waits),
        )
        undecided_reason = None
        if any(call.is_async for call in calls):
            undecided_reason = (
                "emucoll finishes an asynchronous collective before the script can go on."
            )
        if not is_ring and not all(missing for _, missing in waits.values()):
            undecided_reason = (
                "A rank receives from any source, and the absent ranks send nothing by themselves."
            )
        super().__init__(error, WRONG, waits, undecided_reason)


class EndlessPolling(ScriptStopped):
    """A rank sleeps in a loop, and no real rank is going to change anything."""

    def __init__(self, rank: int, stack: Stack, slept_s: float) -> None:
        error = RunError(
            code=ErrorCode.HANG,
            what=f"Rank {rank} still waits in the loop at {name_caller(stack)}, after sleeps of "
            f"{format_duration(slept_s)}.",
            rank=rank,
        )
        undecided_reason = (
            "It may wait for a rank that does not run, or for something outside the job."
        )
        super().__init__(error, WRONG, [rank], undecided_reason)


class EndlessWait(ScriptStopped):
    """A rank keeps asking the store, and no real rank is going to change the answer."""

    def __init__(self, rank: int, stack: Stack) -> None:
        error = RunError(
            code=ErrorCode.HANG,
            what=f"Rank {rank} keeps asking the store at {name_caller(stack)}, and no rank changes "
            "the answer.",
            rank=rank,
        )
        undecided_reason = (
            "It may wait for a rank that does not run, or for something outside the job."
        )
        super().__init__(error, WRONG, [rank], undecided_reason)


class DeadlinePassed(ScriptStopped):
    """The script has not ended in time."""

    def __init__(self, spec: Spec, stacks: Mapping[int, Stack], recording: Recording) -> None:
        """`stacks` has the ranks that have not finished, those that wait for others last."""
        ranks_by_place: dict[str, list[int]] = {}
        for rank, stack in stacks.items():
            ranks_by_place.setdefault(name_caller(stack), []).append(rank)
        places = (f"{name_numbers('rank', sorted(r))} at {p}" for p, r in ranks_by_place.items())
        cause = "A trainer runs until it is stopped."
        advice = "Use --until to stop before the first step, or give a longer --deadline."
        if spec.until is not None:
            cause = "This place may be slow in so large a job."
            advice = "Give a longer --deadline, or use `emucoll profile`, which runs smaller jobs."
        if recording.ranks[next(iter(stacks), 0)].is_late:
            cause = f"emucoll has started {len(recording.ranks)} ranks, each from the beginning."
            advice = "Give a longer --deadline, or name a few ranks with --real-ranks."
        absent = " It may also wait for a file or a socket of a rank that does not run."
        error = RunError(
            code=ErrorCode.DEADLINE,
            what=f"The script had not ended after {format_duration(spec.deadline_s)}.",
            evidence=f"It was running with {'; '.join(places)}.",
            cause=cause + absent * recording.has_absent_ranks,
            next=advice,
            rank=next(iter(stacks), None),
        )
        super().__init__(error, HARNESS)
