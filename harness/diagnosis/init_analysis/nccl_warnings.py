"""Explains the warnings that NCCL prints (WARN lines and similar ones): what they mean, and what to
do about them.

Many warnings only report that another rank has failed, so each has a relevance: look at a cause
before its consequences.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum

from emucoll.harness.diagnosis.init_analysis.communicators import LoggedWarning
from emucoll.harness.diagnosis.init_analysis.unexpected_clients import identify_client
from emucoll.harness.diagnosis.nccl_logs.records import Warn


class Relevance(IntEnum):
    """How a warning relates to the failure of a job, the most relevant first."""

    CAUSE = 0
    """The warning names the cause of a failure."""
    UNKNOWN = 1
    """The warning's meaning is not known here."""
    CONSEQUENCE = 2
    """The warning is about the failure of another rank."""
    UNEXPECTED_CLIENT = 3
    """The warning is about a connection from a program that is no rank. NCCL closes it and goes
    on.
    """


@dataclass(frozen=True, slots=True)
class Meaning:
    """What a warning means (None if that is not known), and what to do about it."""

    explanation: str | None
    advice: str
    relevance: Relevance


_API_MISUSE_TEXTS = (
    *("is NULL", "is not a valid pointer", "already been destroyed", "corrupted comm"),
    *("is invalid", "invalid arguments", "not in a valid", "has invalid", "invalid usage"),
    *("Invalid rank requested", "improper usage", "Invalid config", "was revoked", "invalid root"),
    *("Attempt to use communicator", "allocated on device", "Invalid device count"),
)
"""Parts of warnings that report a misuse of NCCL's API."""
_CAUSES = {
    "mismatch in info from procs": (
        "ranks disagree on nranks or roots: two jobs share a root",
        "start all ranks with one WORLD_SIZE, and each job with a port of its own",
    ),
    "mismatch in rank count": (
        "ranks disagree on nranks: two jobs share a root",
        "start all ranks with one WORLD_SIZE, and each job with a port of its own",
    ),
    "has already checked in": (
        "a rank number was given twice",
        "give each process a rank of its own: RANK is what torchrun sets",
    ),
    "Mismatched NCCL version": (
        "the ranks do not load one library",
        "install one version on all hosts, and see which one LD_LIBRARY_PATH leads to",
    ),
    "Duplicate GPU detected": (
        "two ranks use one GPU",
        "call torch.cuda.set_device(LOCAL_RANK) before the first collective",
    ),
    "no socket interface found": (
        "no network interface fits NCCL_SOCKET_IFNAME",
        "set it to one that `ip -brief address` lists on that host",
    ),
    "/dev/shm": (
        "shared memory is full or too small",
        "give the container more: docker run --shm-size, in Kubernetes an emptyDir in memory",
    ),
    "Too many open files": (
        "the process may not open more files or sockets",
        "raise the limit where the job starts: ulimit -n, LimitNOFILE",
    ),
    "out of memory": (
        "the GPU's memory is full",
        "see in nvidia-smi on that host who holds it",
    ),
    "Got completion": (
        "a transfer over InfiniBand or RoCE failed",
        "see whether the peer that it names is alive, then the error counters of both NICs",
    ),
    "driver version is insufficient": (
        "the GPU driver is older than the CUDA that the job brings",
        "update the driver of that host, or take it out of the job",
    ),
}
"""The explanation and the advice for warnings that name the cause of a failure, by a part of their
text.
"""
_PEER_FAILURE_TEXTS = (
    *("onnection closed by remote peer", "onnection reset by peer", "Broken pipe"),
    *("remote process exited", "onnection refused", "onnection timed out"),
)
"""Parts of warnings that report the failure of another rank."""
_MAGIC = re.compile(r"magic (?:0x)?(?P<hex>[0-9a-f]{1,16})\b")
"""Matches the magic number in a warning about an unexpected connection. If a line has several, the
first one is what NCCL received.
"""


def interpret_warning(warn: Warn) -> Meaning:
    """Return what a warning means, by known parts of its text."""
    # NCCL prints a wrong magic number if a program that is no rank has connected to it.
    if (magic := _MAGIC.search(warn.text)) is not None:
        protocol, sender = identify_client(int(magic["hex"], 16))
        advice = "keep it away from the ports of the job; NCCL drops it and goes on"
        explanation = f"{protocol} reached the socket: {sender}"
        return Meaning(explanation, advice, Relevance.UNEXPECTED_CLIENT)
    for part, (explanation, advice) in _CAUSES.items():
        if part in warn.text:
            return Meaning(explanation, advice, Relevance.CAUSE)
    if any(part in warn.text for part in _PEER_FAILURE_TEXTS):
        explanation = "the other side is gone: another rank failed before this one"
        advice = "look for the rank whose warning is another one"
        return Meaning(explanation, advice, Relevance.CONSEQUENCE)
    if any(part in warn.text for part in _API_MISUSE_TEXTS):
        return Meaning("misuse of the API", "look at the call in your program", Relevance.CAUSE)
    relevance = Relevance.CAUSE if warn.level == "FATAL" else Relevance.UNKNOWN
    return Meaning(None, "look at the lines before it in this process's log", relevance)


def most_relevant_warning(warns: Iterable[Warn]) -> Warn | None:
    """Return the first of the warnings that best explain why a process failed, if there is any."""
    # The lowest value is the most relevant: a cause comes before its consequences.
    return min(warns, key=lambda warn: interpret_warning(warn).relevance, default=None)


def explain_warning(warn: Warn) -> str:
    """Return the text of a warning, followed by its meaning in brackets if that is known."""
    explanation = interpret_warning(warn).explanation
    return warn.text if explanation is None else f"{warn.text} [{explanation}]"


def format_warnings(warnings: Iterable[LoggedWarning]) -> list[str]:
    """Return warnings as sentences."""
    sentences = []
    for warning in warnings:
        warn = warning.warn
        location = "" if warn.where is None else f" at {warn.where}"
        times = f" ({warning.times} times)" if warning.times > 1 else ""
        process = f"{warn.origin.host or 'process'}:{warn.origin.pid}"
        sentence = f"{warn.level} of {process}{location}{times}: {explain_warning(warn)}"
        if warning.after_init:
            sentence += "; after Init COMPLETE, so not a failure of initialization"
        sentences.append(sentence)
    return sentences
