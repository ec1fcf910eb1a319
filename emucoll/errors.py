"""The exceptions for every condition that a user, a peer or a machine can cause, as one tree.

Violated invariants of emucoll's own code are assertions and have no exception here. A peer's
violations of a protocol (RemoteProtocolError) are kept apart from this side's (LocalProtocolError),
so that the exception tells which side to look at. This module must not know of sockets, processes
or exit codes.
"""

import re
from enum import StrEnum

_LONG_WORD = re.compile(r"[^\s/]{350,}")
"""Matches what is far too long for a part of a path. Linux allows 255 bytes for a file's name, and
a name that is only a little too long is still shown.
"""
_LONG_LINE = re.compile(r".{2001,}")
"""Matches a line that would fill more than a terminal of 80 by 25 characters."""
RAISE_MEMORY_LIMIT = "EMUCOLL_MEMORY_GIB raises the limit."


class ErrorCode(StrEnum):
    """The values of `error.code` in a command's JSON, which docs/reference/output.md explains.

    Messages may be reworded at any time, so scripts and emucoll itself must recognize an error by
    its code. A released code is therefore never renamed.
    """

    # The command line or an input is at fault.
    INVALID_INPUT = "invalid-input"
    UNKNOWN_OPTION = "unknown-option"
    UNSUPPORTED_OPTION = "unsupported-option"
    UNKNOWN_PLAN = "unknown-plan"
    UNKNOWN_FORMATION = "unknown-formation"
    UNKNOWN_ALLGATHER = "unknown-allgather"
    UNKNOWN_CLUSTER = "unknown-cluster"
    UNKNOWN_NAME = "unknown-name"
    UNKNOWN_MODULE = "unknown-module"
    UNKNOWN_ATTRIBUTE = "unknown-attribute"
    UNKNOWN_PARAMETER = "unknown-parameter"
    IMPORT_FAILED = "import-failed"
    DOES_NOT_FIT = "does-not-fit"
    BUILD_FAILED = "build-failed"
    LIBRARY_NOT_LOADED = "library-not-loaded"
    CANNOT_IMPERSONATE = "cannot-impersonate"
    CANNOT_EMULATE = "cannot-emulate"
    INPUT_CHANGED = "input-changed"
    NOT_SAVED = "not-saved"

    # The code under test is at fault.
    WRONG_DATA = "wrong-data"
    WRONG_ALGORITHM = "wrong-algorithm"
    WRONG_RING = "wrong-ring"
    OVERWRITTEN_KEY = "overwritten-key"
    RANK_RAISED = "rank-raised"
    COLLECTIVE_MISMATCH = "collective-mismatch"
    CONNECTION_CLOSED = "connection-closed"
    PROTOCOL_VIOLATION = "protocol-violation"
    LIBRARY_ERROR = "library-error"
    LIBRARY_CRASHED = "library-crashed"
    GATE_FAILED = "gate-failed"
    STATES_DIVERGED = "states-diverged"
    INVARIANT_VIOLATED = "invariant-violated"
    WOULD_FAIL = "would-fail"

    # The run could not be completed.
    HANG = "hang"
    DEADLINE = "deadline"
    TIMEOUT = "timeout"
    WORKER_BLOCKED = "worker-blocked"
    NOT_EMULATED = "not-emulated"
    NETWORK_ERROR = "network-error"
    LIMIT_REACHED = "limit-reached"
    PROCESS_LOST = "process-lost"
    HOST_LOST = "host-lost"
    HOST_UNREACHABLE = "host-unreachable"
    JOB_FAILED = "job-failed"
    RUNS_FAILED = "runs-failed"
    HARNESS_FAILED = "harness-failed"
    INTERRUPTED = "interrupted"

    # The command could not reach a verdict.
    TOO_NOISY = "too-noisy"
    NOTHING_TO_COMPARE = "nothing-to-compare"
    NO_EVIDENCE = "no-evidence"
    NO_BOTTLENECK = "no-bottleneck"
    UNTIL_NOT_REACHED = "until-not-reached"
    OVER_LIMIT = "over-limit"
    UNDECIDED = "undecided"


def shorten_long_values(message: str) -> str:
    """Return a message without the middle of absurdly long words and lines, such as the content of
    a file that was given in place of its name. Paths and commands of ordinary length stay whole.
    """
    message = _LONG_WORD.sub(lambda word: f"{word[0][:40]}...{word[0][-40:]}", message)
    # The ends of a line have the option's name and the advice, so more of them is kept.
    return _LONG_LINE.sub(lambda line: f"{line[0][:300]}...{line[0][-300:]}", message)


class EmucollError(Exception):
    """The base class of all exceptions that emucoll raises."""

    error_code = ErrorCode.HARNESS_FAILED
    """The `error.code` of a command that ends with this exception."""

    def __init__(self, *args: object, error_code: ErrorCode | None = None) -> None:
        """`error_code` replaces the general code of the exception's class."""
        super().__init__(*args)
        if error_code is not None:
            self.error_code = error_code


class RemoteProtocolError(EmucollError):
    """A peer sent bytes that its protocol does not allow."""


class ConnectionClosed(RemoteProtocolError):
    """A peer closed (or reset) the connection in the middle of a message."""


class LocalProtocolError(EmucollError):
    """A caller on this side asked to send something that the protocol does not allow."""


class NetworkError(EmucollError):
    """The network failed; the peer did not violate its protocol."""


class ConnectFailed(NetworkError):
    """A connection could not be established: it was refused, the peer was unreachable, or this
    machine ran out of ports or descriptors.
    """

    def __init__(self, text: str, code: int = 0) -> None:
        """`code` is the errno, or 0 if there is none."""
        super().__init__(text)
        self.code = code


class ListenFailed(NetworkError):
    """No listener could be bound, for example because no port or descriptor was left."""


class DeadlineExceeded(EmucollError):
    """A wait reached its deadline."""


class CallFailed(EmucollError):
    """A server answered a gRPC call with an error."""

    def __init__(self, text: str, status: int, reason: str) -> None:
        """`status` is gRPC's status code, and `reason` the server's message."""
        super().__init__(text)
        self.status = status
        self.reason = reason


class TooManyEvents(EmucollError):
    """A simulation in virtual time was given up because it has too many events."""


class Deadlock(EmucollError):
    """All ranks and servers wait in virtual time, and nothing under way could end a wait."""

    def __init__(self, at_s: float) -> None:
        """`at_s` is the virtual time of the deadlock, in seconds."""
        super().__init__(
            f"at {at_s:g} s of virtual time, all ranks and servers are waiting, and no message is "
            "in flight"
        )
        self.at_s = at_s


class NotInVirtualTime(EmucollError):
    """Something real, such as a socket, a thread or a process, was asked for in virtual time."""


class DriveError(EmucollError):
    """A coroutine inside `drive` awaited something other than a Channel."""


class UsageError(EmucollError):
    """The user asked for something that is not possible; the message says what would be."""

    error_code = ErrorCode.INVALID_INPUT

    def __str__(self) -> str:
        """Return the message, which may repeat what the user gave, with long values shortened."""
        return shorten_long_values(super().__str__())


class PreflightRefused(UsageError):
    """The run does not fit on this machine."""

    error_code = ErrorCode.DOES_NOT_FIT


class AlgorithmError(UsageError):
    """A rank of the user's algorithm did something wrong in a dry run, or in a simulation that is
    a part of a larger command. Its exit code is that of a rank that fails in a run.
    """

    error_code = ErrorCode.WRONG_ALGORITHM

    def __init__(
        self,
        what: str,
        evidence: str,
        line: str,
        rank: int,
        peer: int | None,
        nranks: int,
        code: str = ErrorCode.WRONG_ALGORITHM,
    ) -> None:
        """`line` is the place to look at, as FILE:LINE."""
        super().__init__(what, evidence, line, rank, peer, nranks, code, error_code=ErrorCode(code))
        self.nranks = nranks
        self.what, self.evidence, self.line, self.rank, self.peer = what, evidence, line, rank, peer

    def __str__(self) -> str:
        """Return what happened, and the evidence on further lines."""
        return f"{self.what}\n{self.evidence}"


class TooManyMessages(UsageError, TooManyEvents):
    """An AllGather that is written as a coroutine sends more messages than can be followed."""

    error_code = ErrorCode.DOES_NOT_FIT


class Undecided(EmucollError):
    """There is not enough information to answer the question; the message says what is missing."""

    error_code = ErrorCode.UNDECIDED


class OverLimit(Undecided):
    """The user's code has needed more of this machine than emucoll gives it."""

    error_code = ErrorCode.OVER_LIMIT
    CPU, MEMORY, TURN = "cpu", "memory", "turn"
    """The limits: on the time and the memory of all ranks, and on one rank's time between calls."""

    def __init__(self, need: str, line: str, limit: str) -> None:
        """`need` is written to follow "it". `line` is `file:line`, or empty if it is not known."""
        super().__init__(need, line, limit)
        self.need, self.line, self.limit = need, line, limit

    @property
    def advice(self) -> str:
        """How to stay within the limit."""
        advice = ["Use fewer ranks."]
        if self.line:
            advice = [f"Look at {self.line}.", "A run with fewer ranks may fit."]
        if self.limit == self.MEMORY:
            advice.append(RAISE_MEMORY_LIMIT)
        return " ".join(advice)

    def __str__(self) -> str:
        """Return what has happened."""
        where = f" at {self.line}" if self.line else ""
        return f"emucoll stopped your code{where}, because it {self.need}"


class HarnessError(EmucollError):
    """A worker, a root or a store could not be started, or ended before its work was done."""
