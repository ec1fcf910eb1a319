"""Explains the warnings that NCCL prints (WARN lines and similar ones): what they mean, and what to
do about them.

Many warnings only report that another rank has failed. So each warning has a weight: a cause
deserves a look first, while a consequence only leads to it. This module does not depend on
communicators.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum

from emucoll.harness.diagnosis.init_analysis.communicators import LoggedWarning
from emucoll.harness.diagnosis.init_analysis.unexpected_clients import identify_stranger
from emucoll.harness.diagnosis.nccl_logs.records import Warn


class Relevance(IntEnum):
    """How much a warning says about why a job fails; the lower the number, the more."""

    CAUSE = 0
    """The warning names the cause of a failure."""
    UNKNOWN = 1
    """The warning's meaning is not known here."""
    CONSEQUENCE = 2
    """The warning is about the failure of another rank."""
    STRANGER = 3
    """The warning is about a connection from a program that is no rank. NCCL closes it and goes
    on.
    """


@dataclass(frozen=True, slots=True)
class Meaning:
    """What a warning means, and what to do about it. Both are None if that is not known."""

    what: str | None
    next: str | None
    weight: Relevance


_UNKNOWN = Meaning(None, None, Relevance.UNKNOWN)
"""The meaning of warnings that are not known here."""
_MISUSE = Meaning("misuse of the API", "look at the call in your program", Relevance.CAUSE)
"""The meaning of all warnings in `_MISUSES`."""
_MISUSES = (
    *("is NULL", "is not a valid pointer", "already been destroyed", "corrupted comm"),
    *("is invalid", "invalid arguments", "not in a valid", "has invalid", "invalid usage"),
    *("Invalid rank requested", "improper usage", "Invalid config", "was revoked", "invalid root"),
    *("Attempt to use communicator", "allocated on device", "Invalid device count"),
)
"""Parts of warnings that report a misuse of NCCL's API."""
_FAILED_ELSEWHERE = Meaning(
    "the other side is gone: another rank failed before this one",
    "look for the rank whose warning is another one",
    Relevance.CONSEQUENCE,
)
"""The meaning of all warnings in `_CONSEQUENCES`."""
_CAUSES = (
    (
        "mismatch in info from procs",
        "ranks disagree on nranks or roots: two jobs share a root",
        "start all ranks with one WORLD_SIZE, and each job with a port of its own",
    ),
    (
        "mismatch in rank count",
        "ranks disagree on nranks: two jobs share a root",
        "start all ranks with one WORLD_SIZE, and each job with a port of its own",
    ),
    (
        "has already checked in",
        "a rank number was given twice",
        "give each process a rank of its own: RANK is what torchrun sets",
    ),
    (
        "Mismatched NCCL version",
        "the ranks do not load one library",
        "install one version on all hosts, and see which one LD_LIBRARY_PATH leads to",
    ),
    (
        "Duplicate GPU detected",
        "two ranks use one GPU",
        "call torch.cuda.set_device(LOCAL_RANK) before the first collective",
    ),
    (
        "no socket interface found",
        "no network interface fits NCCL_SOCKET_IFNAME",
        "set it to one that `ip -brief address` lists on that host",
    ),
    (
        "/dev/shm",
        "shared memory is full or too small",
        "give the container more: docker run --shm-size, in Kubernetes an emptyDir in memory",
    ),
    (
        "Too many open files",
        "the process may not open more files or sockets",
        "raise the limit where the job starts: ulimit -n, LimitNOFILE",
    ),
    (
        "out of memory",
        "the GPU's memory is full",
        "see in nvidia-smi on that host who holds it",
    ),
    (
        "Got completion",
        "a transfer over InfiniBand or RoCE failed",
        "see whether the peer that it names is alive, then the error counters of both NICs",
    ),
    (
        "driver version is insufficient",
        "the GPU driver is older than the CUDA that the job brings",
        "update the driver of that host, or take it out of the job",
    ),
)
"""Parts of warnings that name the cause of a failure, each with its meaning and with advice."""
_CONSEQUENCES = (
    *("onnection closed by remote peer", "onnection reset by peer", "Broken pipe"),
    *("remote process exited", "onnection refused", "onnection timed out"),
)
"""Parts of warnings that report the failure of another rank."""
_MAGIC = re.compile(r"magic (?:0x)?([0-9a-f]{1,16})\b")
"""Matches the magic number in a warning about an unexpected connection. If a line has several, the
first one is what NCCL received.
"""


def meaning_of(warn: Warn) -> Meaning:
    """Return what a warning means."""
    text = warn.text
    if (magic := _MAGIC.search(text)) is not None:
        stranger = identify_stranger(int(magic[1], 16))
        return Meaning(
            f"{stranger.what} reached the socket: {stranger.sender}",
            "keep it away from the ports of the job; NCCL drops it and goes on",
            Relevance.STRANGER,
        )
    for part, what, advice in _CAUSES:
        if part in text:
            return Meaning(what, advice, Relevance.CAUSE)
    if any(part in text for part in _CONSEQUENCES):
        return _FAILED_ELSEWHERE
    if any(part in text for part in _MISUSES):
        return _MISUSE
    return Meaning(None, None, Relevance.CAUSE) if warn.level == "FATAL" else _UNKNOWN


def most_relevant_warning(warns: Iterable[Warn]) -> Warn | None:
    """Return the warning that says most about why a process failed: the first one with the lowest
    weight. Return None if there are no warnings.
    """
    return min(warns, key=lambda warn: meaning_of(warn).weight, default=None)


def format_warnings(complaints: Iterable[LoggedWarning]) -> list[str]:
    """Return warnings as sentences."""
    sentences = []
    for complaint in complaints:
        warn = complaint.warn
        place = "" if warn.where is None else f" at {warn.where}"
        times = f" ({complaint.times} times)" if complaint.times > 1 else ""
        process = f"{warn.origin.host or 'process'}:{warn.origin.pid}"
        sentence = f"{warn.level} of {process}{place}{times}: {warn.text}"
        if (what := meaning_of(warn).what) is not None:
            sentence += f" [{what}]"
        if complaint.after_init:
            sentence += "; after Init COMPLETE, so not a failure of initialization"
        sentences.append(sentence)
    return sentences
