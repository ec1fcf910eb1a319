"""The ways in which a script's run can fail, and whose fault each of them is."""

import signal
from collections.abc import Mapping

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.exit_codes import HARNESS, UNDECIDED, USAGE, WRONG
from emucoll.harness.formatting import format_bytes, format_duration
from emucoll.harness.report.rank_ranges import name_numbers
from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.script.lines import describe_caller, describe_line, name_place
from emucoll.harness.runtime.script.messages import Call, Failed, Stack, Trust
from emucoll.harness.runtime.script.recording import Recording
from emucoll.harness.spec.run import Spec

_COMPARE = (
    "To see whether the script itself is at fault, run it with a few ranks and --real all, as in "
    "-np 8 --real all. To stop before this place, use --until."
)


class ScriptStopped(Exception):
    """Ends a run. Each subclass words one cause."""

    def __init__(
        self, error: RunError, exit_code: int, trust: Trust = Trust.EXACT, doubt: str | None = None
    ) -> None:
        """`trust` is that of the answers which the failing ranks have read, and `doubt` another way
        in which the emulation may have caused the failure.
        """
        super().__init__(error.what)
        self._error, self._exit_code, self._trust, self._doubt = error, exit_code, trust, doubt

    def explain(self, recording: Recording) -> tuple[RunError, int]:
        """Return the error and the exit code. The script is blamed only if nothing else can be."""
        doubt = self._doubt
        if recording.has_guessed or self._trust == Trust.GUESSED:
            doubt = doubt or "emucoll had to guess what the absent ranks contribute."
        elif self._trust == Trust.FITTED:
            doubt = doubt or "The script had read a fitted answer, which may be wrong."
        if doubt is None or self._exit_code != WRONG:
            return self._error, self._exit_code
        what = f"emucoll cannot tell whether the script is at fault. {self._error.what}"
        error = replace(
            self._error, code=ErrorCode.UNDECIDED, what=what, cause=doubt, next=_COMPARE
        )
        return error, UNDECIDED


def _at(stack: Stack) -> str:
    return name_place(describe_caller(stack))


def _describe_call(call: Call) -> str:
    details = [call.signature] if call.signature and call.label == call.op else []
    if call.peer is not None:
        details.append(f"{'peer' if call.op in ('send', 'recv') else 'root'} {call.peer}")
    what = f"{call.label} ({', '.join(details)})" if details else call.label
    return f"{what} at {_at(call.stack)}"


class RankFailed(ScriptStopped):
    """The script has raised an exception on a rank."""

    def __init__(self, rank: int, failed: Failed) -> None:
        place = f" at {_at(failed.stack)}" if failed.stack else ""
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
            advice = "Install what the script imports into the same environment as emucoll."
            error = replace(error, code=ErrorCode.IMPORT_FAILED, next=advice)
        elif failed.blame == "memory":
            what = f"Rank {rank} asked for more memory than this machine has{place}."
            error = replace(_out_of_memory(rank, what), evidence=failed.what)
        exit_code = WRONG if failed.blame == "script" else USAGE
        super().__init__(error, exit_code, failed.trust, failed.doubt)
        self._rank = rank

    def explain(self, recording: Recording) -> tuple[RunError, int]:
        """Also consider that barriers have not held the other ranks back for a late rank."""
        error, exit_code = super().explain(recording)
        is_best_reason = exit_code == WRONG or (self._doubt is None and "[Errno" in error.what)
        if not (is_best_reason and recording.ranks[self._rank].is_late):
            return error, exit_code
        self._doubt = (
            f"Rank {self._rank} started late, so the other ranks may have changed files before it "
            "had passed the barriers."
        )
        error, exit_code = super().explain(recording)
        ranks = ",".join(map(str, sorted(recording.ranks)))
        advice = f"To start the real ranks together, add --real-ranks {ranks}."
        return replace(error, next=advice) if exit_code == UNDECIDED else error, exit_code


def _out_of_memory(rank: int, what: str) -> RunError:
    return RunError(
        code=ErrorCode.DOES_NOT_FIT,
        what=what,
        cause="The real ranks share this machine's memory, which also holds their GPU tensors.",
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
        place = f" at {_at(stack)}" if stack else ""
        error = RunError(
            code=ErrorCode.PROCESS_LOST,
            what=f"The process of rank {rank} ended {how}{place}.",
            cause="Native code may have expected a real GPU." if stack else None,
            rank=rank,
        )
        super().__init__(error, HARNESS)


class Disagreement(ScriptStopped):
    """Two members of a group have called different collectives."""

    def __init__(self, first_rank: int, first: Call, rank: int, call: Call) -> None:
        (a, call_a), (b, call_b) = sorted([(first_rank, first), (rank, call)], key=lambda x: x[0])
        error = RunError(
            code=ErrorCode.COLLECTIVE_MISMATCH,
            what=f"The ranks disagree about a collective. Rank {a} calls {_describe_call(call_a)}, "
            f"but rank {b} calls {_describe_call(call_b)}.",
            cause="All members of a group must call the same collectives in the same order.",
            rank=b,
            peer=a,
        )
        super().__init__(error, WRONG, max(first.trust, call.trust))


class MissingRank(ScriptStopped):
    """A rank has ended although another one waits for it."""

    def __init__(self, waiting: int, call: Call, ended: int) -> None:
        error = RunError(
            code=ErrorCode.COLLECTIVE_MISMATCH,
            what=f"The ranks disagree about a collective. Rank {waiting} calls "
            f"{_describe_call(call)}, but rank {ended} has reached the script's end without it.",
            rank=ended,
            peer=waiting,
        )
        super().__init__(error, WRONG, call.trust)
        self._ended = ended

    def explain(self, recording: Recording) -> tuple[RunError, int]:
        """Also consider what the rank that has ended had read."""
        if finished := recording.ranks[self._ended].finished:
            self._trust = max(self._trust, finished.trust)
        return super().explain(recording)


class Unanswerable(ScriptStopped):
    """An object has to come from a rank that cannot run."""

    def __init__(self, rank: int, call: Call, source: int) -> None:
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

    def __init__(self, waits: Mapping[int, tuple[Call, list[int]]]) -> None:
        """`waits` has each rank's call, and the real ranks that it waits for."""
        ranks_by_place: dict[str, list[int]] = {}
        for rank, (call, _) in sorted(waits.items()):
            ranks_by_place.setdefault(_describe_call(call), []).append(rank)
        places = (
            f"{name_numbers('rank', ranks)} in {place}" for place, ranks in ranks_by_place.items()
        )
        error = RunError(
            code=ErrorCode.HANG,
            what=f"The ranks wait for each other: {'; '.join(places)}.",
            cause="Ranks that share several groups must use them in the same order.",
            rank=min(waits),
        )
        doubt = None
        if any(call.is_async for call, _ in waits.values()):
            doubt = "emucoll finishes an asynchronous collective before the script can go on."
        if not all(missing for _, missing in waits.values()):
            doubt = (
                "A rank receives from any source, and the absent ranks send nothing by themselves."
            )
        super().__init__(error, WRONG, max(call.trust for call, _ in waits.values()), doubt)


class DeadlinePassed(ScriptStopped):
    """The script has not ended in time."""

    def __init__(self, spec: Spec, stacks: Mapping[int, Stack], has_absent: bool) -> None:
        """`stacks` has the ranks that have not finished, those that wait for others last."""
        ranks_by_place: dict[str, list[int]] = {}
        for rank, stack in stacks.items():
            ranks_by_place.setdefault(_at(stack), []).append(rank)
        places = (f"{name_numbers('rank', sorted(r))} at {p}" for p, r in ranks_by_place.items())
        cause = "A trainer runs until it is stopped."
        advice = "Use --until to stop before the first step, or give a longer --deadline."
        if spec.until is not None:
            cause = "This place may be slow in so large a job."
            advice = "Give a longer --deadline, or use `emucoll profile`, which runs smaller jobs."
        absent = " It may also wait for a file or a socket of a rank that does not run."
        error = RunError(
            code=ErrorCode.DEADLINE,
            what=f"The script had not ended after {format_duration(spec.deadline_s)}.",
            evidence=f"It was running with {'; '.join(places)}.",
            cause=cause + absent * has_absent,
            next=advice,
            rank=next(iter(stacks), None),
        )
        super().__init__(error, HARNESS)
