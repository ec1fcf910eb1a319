"""Explains each known bottleneck and its remedy in whole sentences, for a profile's answer."""

from typing import NamedTuple

from emucoll.harness.scaling.profile import known_bottlenecks as known


class Explanation(NamedTuple):
    """Why a bottleneck arises, and what to do about it."""

    cause: str
    remedy: str


_STAGGER = "Each rank sleeps before it checks in with the root, and higher ranks sleep longer."
_ONE_ROOT = "A single root serves all ranks, one after another."
_ONE_STORE = "A single store serves all ranks, one request after another."
_MORE_ROOTS = "several roots (add +multiroot to the plan), or form the ring through a store"
_MANY_CONNECTIONS = "Each rank opens more connections as the job grows."
_BY_FIX = {
    known.STAGGER.fix: Explanation(
        _STAGGER, "Use NCCL 2.23 or later, whose sleep is shorter, or use several roots."
    ),
    known.STAGGER_BY_RATE.fix: Explanation(
        _STAGGER, "Raise NCCL_UID_STAGGER_RATE, or use more roots."
    ),
    known.ONE_ROOT.fix: Explanation(_ONE_ROOT, f"Use {_MORE_ROOTS} as NCCLX does."),
    known.COLLECTING_ROOT.fix: Explanation(
        f"{_ONE_ROOT} It answers only when all of them have checked in.",
        f"Use NCCL 2.23 or later, whose root answers early. You can also use {_MORE_ROOTS}.",
    ),
    known.SEVERAL_ROOTS.fix: Explanation(
        "Each root serves its ranks one after another.",
        "Use more roots, or form the ring through a store as NCCLX does.",
    ),
    known.STORE.fix: Explanation(
        _ONE_STORE,
        "Let each rank read only its neighbour's key, fetch several keys with one request, or use "
        "a store with an event loop in C++.",
    ),
    known.STORE_OF_PROGRAM.fix: Explanation(
        _ONE_STORE, "Send fewer requests from each rank, or let one rank per host use the store."
    ),
    known.SCANNED_STORE.fix: Explanation(
        "The store needs more time for each request when it has more clients.",
        "Use a hash map where the store scans all of its clients, and use an event loop.",
    ),
    known.HOT_KEY.fix: Explanation(
        "All ranks read the same key of the store.",
        "Let each rank read only its neighbour's key, fetch several keys with one request, or let "
        "fewer ranks read the key.",
    ),
    known.MANY_KEYS.fix: Explanation(
        "Every rank reads many keys of the store.",
        "Exchange the data with an AllGather, or let fewer ranks read it.",
    ),
    known.POLLED_KEY.fix: Explanation(
        "The ranks poll one key of the store.",
        "Use the store's wait request, which is answered as soon as the key is set.",
    ),
    known.RING_CHECK.fix: Explanation(
        "Each rank verifies its rings with two nested loops over all ranks.",
        "Use a bitmap for that check, as NCCL 2.28.9 and NCCLX do (see nccl #1789).",
    ),
    known.PAIRWISE_LOOP.fix: Explanation(
        "The growth suggests a loop over all pairs of ranks.",
        "Replace the loop with a hash table or a single pass.",
    ),
    known.BACKLOG.fix: Explanation(
        "So many ranks connect at once that an accept queue overflows.",
        "Raise net.core.somaxconn, add jitter to the retries, and ping after connecting.",
    ),
    known.LATE_RANK.fix: Explanation(
        "One rank is late, and the others wait for it.",
        "Set a deadline, and report the error to that rank's neighbours.",
    ),
    known.CONNECTIONS.fix: Explanation(
        _MANY_CONNECTIONS, "Reuse connections, or open each one only when it is needed."
    ),
    known.MEMORY.fix: Explanation(
        "Each rank keeps more data as the job grows.",
        "Make the records smaller, and share the data that is the same for many ranks.",
    ),
    known.ONE_RANK_COMPUTES.fix: Explanation(
        "One rank does work for all others.",
        "Divide that work among the ranks, or do less of it per rank.",
    ),
    known.RETRIES.fix: Explanation(
        "Most of these calls are retries.",
        "Wait for a key instead of polling it, and use add where ranks race to update a key.",
    ),
    known.SUPERLINEAR_TRAFFIC["requests"].fix: Explanation(
        "Each rank sends more requests as the job grows.",
        "Replace many calls of get with one multi_get. For a barrier, count the ranks with add, "
        "and wait for a single key.",
    ),
    known.SUPERLINEAR_TRAFFIC["bytes"].fix: Explanation(
        "Each rank transfers more bytes as the job grows.",
        "Send each rank only the part that it needs.",
    ),
    known.SUPERLINEAR_TRAFFIC["connections"].fix: Explanation(
        _MANY_CONNECTIONS,
        "Connect the ranks in a ring or a tree, or open each connection only when it is needed.",
    ),
    known.FEWER_MESSAGES: Explanation(
        "The time goes into the messages of this AllGather.",
        "Use fewer messages that wait for each other, fewer peers, or fewer bytes from any one "
        "rank.",
    ),
}
_RING_REMEDIES = {
    known.BOTH_WAYS: "Send in both directions around the ring, as NCCL does from 2.28.7 on.",
    known.FEWER_RINGS: "Run fewer AllGathers.",
    known.WITHOUT_SIZES: "Do not send each block's size as a separate message.",
}


def explain(fix: str | None) -> Explanation | None:
    """Return the explanation of the bottleneck that a finding's `known_fix` avoids, if any."""
    if fix is None or fix in _BY_FIX:
        return _BY_FIX.get(fix or "")
    remedies = [_RING_REMEDIES[part] for part in fix.split(", ")]
    cause = "A ring AllGather needs more steps for more ranks, and each step waits for the last."
    return Explanation(cause, " ".join(remedies))
