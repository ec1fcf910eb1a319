"""Finds out whether silent peers keep the root from reading the ranks, and describes that.

A root reads one peer at a time. Ranks behind a silent peer have sent their check-ins and wait for
each other, but none of them is to blame. This module is pure.
"""

from emucoll.harness.runtime.rpc.messages import HeldUp
from emucoll.harness.spec.run import Spec

_MIN_SILENCE_S = 0.5
"""The seconds of silence after which a peer counts as silent: a rank sends its check-in at once,
however busy the machine is.
"""


def is_root_held_up(held_up: HeldUp | None, spec: Spec) -> bool:
    """Return whether silent peers took the run's time, or ranks wait behind such a peer now."""
    if held_up is None:
        return False
    if held_up.silent_s >= _MIN_SILENCE_S and held_up.waiting:
        return True
    return held_up.silent_s + held_up.wasted_s >= spec.deadline_s / 2


def evidence_of(held_up: HeldUp, spec: Spec) -> str:
    """Return which peer the root reads, how many connections wait behind it, and how many ranks the
    root has heard.
    """
    texts = ["the root reads one peer at a time"]
    if held_up.silent_s >= _MIN_SILENCE_S:
        peer = held_up.peer or "one that has gone"
        texts.append(f"{peer} has said nothing for {held_up.silent_s:.1f} s")
        behind = held_up.waiting
        texts.append(f"{behind} connection{'s wait' if behind != 1 else ' waits'} behind it")
    if held_up.wasted_s >= _MIN_SILENCE_S:
        texts.append(f"{held_up.wasted_s:.1f} s went to peers that it has turned away")
    texts.append(f"it has read {held_up.checked_in} check-ins of {spec.nranks} ranks")
    return "; ".join(texts)


def cause_of(held_up: HeldUp, spec: Spec) -> str:
    """Return what the silent peer may be."""
    if held_up.peer is not None and held_up.peer.startswith("worker"):
        return "that worker is stopped, or gets no CPU"
    who = "a port scanner, a health check or a rank of another job"
    if spec.external_ranks:
        who = f"the program of an external rank, or {who}"
    return (
        f"something connects to the root's port and sends nothing: {who}. NCCL's own root waits "
        "for such a peer for ever"
    )


def remedy_of(spec: Spec) -> str:
    """Return what to do about it."""
    return (
        "find out who connects there (`ss -tnp`); the root goes on sooner with a shorter "
        f"--handshake-timeout than {spec.handshake_s:g} s"
    )
