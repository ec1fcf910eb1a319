"""NCCL's ring formation through one or several roots: each rank checks in, learns its successor's
address, and connects.

Source: the bootstrap of NCCL 2.18 to 2.31 (`docs/architecture.md`). Each rank tells the root the
address of its ring listener, and learns from the root that of rank + 1. The root is a single thread
that serves one connection at a time. The classes here cover the differences between NCCL's
releases. The format of a check-in comes from the job (`Job.check_in`), not from the class, since a
real NCCL root expects that of its own release.
"""

import errno
from collections.abc import Callable

from emucoll.errors import ConnectionClosed
from emucoll.formation.base import Formation, accept_bootstrap, connect_bootstrap
from emucoll.net.base import Address, Listener
from emucoll.net.retries import Backoff, nccl_backoff, nccl_backoff_2_23, pause_s
from emucoll.rank import Job, Rank, Ring, stagger_s
from emucoll.wire.nccl import (
    CHECK_IN_2_18,
    CHECK_IN_2_29,
    LENGTH_BYTES,
    CheckIn,
    CheckInLayout,
    check_in_with_previous_root,
    frame,
    root_of,
    root_ranks,
    unpack_length,
)

UNSTAGGERED_RANKS_2_22 = 128
"""The largest number of ranks that NCCL 2.22 and before start without a stagger."""


class NcclRoot(Formation):
    """Formation through one root, which owns all ranks and answers each as soon as it can: NCCL
    2.23 and later.
    """

    name = "nccl-root"
    text = (
        "NCCL 2.23 and later: the ranks check in with one root, which forwards each rank's address "
        "to its predecessor as soon as it can."
    )
    server = "root"
    unformed_descriptors = 3  # ring and root-reply listener, the connection to or from the root
    formed_descriptors = 3  # ring listener, the two ring sockets
    listeners = 2
    windowable = True

    def __init__(
        self,
        check_in: CheckInLayout = CHECK_IN_2_29,
        tries: Callable[[], Backoff] = nccl_backoff,
    ) -> None:
        """`check_in` is the release's format of a check-in, and `tries` makes the pauses between
        its tries to connect.
        """
        self.check_in = check_in
        self.tries = tries

    def backoff(self) -> Backoff:
        """Return the pauses between the tries of one connection."""
        return self.tries()

    def stagger_s(self, local_id: int, owned: int, threshold: int, rate: float) -> float:
        """See Formation.stagger_s."""
        return stagger_s(local_id, owned, threshold, rate)

    async def form(self, rank: Rank, job: Job) -> Ring:
        """See Formation.form."""
        r, n, nroots = rank.rank, job.nranks, len(job.roots)
        assert nroots and job.check_in is not None, "this formation needs a root"
        iroot = root_of(r, n, nroots)
        owned = root_ranks(n, nroots, iroot)
        with rank.span("bootstrap.create"):
            ring = rank.network.listen()
            reply = rank.network.listen()
        with rank.span("bootstrap.delay"):
            threshold, rate = job.uid_stagger_threshold, job.uid_stagger_rate
            wait_s = self.stagger_s(r - owned.start, len(owned), threshold, rate)
            if wait_s > 0:
                await rank.clock.sleep(wait_s)
        with rank.span("bootstrap.send", peer="root"):
            own = CheckIn(r, n, iroot, nroots, 0, reply.address, ring.address)
            await self._check_in(rank, job, own)
            other = check_in_with_previous_root(own)
            if other is not None:
                await self._check_in(rank, job, other)
        # The root of NCCL 2.22 and before answers no rank until all have checked in.
        with rank.span("bootstrap.recv", peer="all" if job.check_in.collects else (r + 1) % n):
            # Each root greets with its own magic, whereas the ring uses that of the first root.
            successor = await self._receive_successor(rank, job, reply, job.roots[iroot].magic)
        # All ranks connect before they accept. That cannot deadlock, because the kernel establishes
        # a connection without waiting for `accept`.
        with rank.span("bootstrap.connect", peer=(r + 1) % n):
            next_channel = await connect_bootstrap(rank, successor, job, self.backoff())
        with rank.span("bootstrap.accept", peer=(r - 1) % n):
            prev_channel = await accept_bootstrap(rank, ring, job)
        return Ring(next_channel, prev_channel, ring)

    async def _check_in(self, rank: Rank, job: Job, check_in: CheckIn) -> None:
        """Send the check-in and close the connection, as NCCL does, but only once the root's
        machine has received it.

        When the root's accept queue overflows, the kernel may report a connection as established
        that the root's side has not accepted. NCCL then closes it, the check-in is lost and the job
        hangs (as measured here for 13,293 of 98,304 ranks). So emucoll sends such a check-in again,
        as if the connection had been refused.
        """
        assert job.check_in is not None
        root = job.roots[check_in.iroot]
        data = frame(job.check_in.pack(check_in))
        backoff = self.backoff()
        while True:
            # Each connection gets new retries. `backoff` limits how often a lost check-in is
            # resent.
            tries = (job.backoff or self.backoff)()
            channel = await connect_bootstrap(rank, root.root, job, tries, root.magic)
            try:
                await channel.send(data)
                await channel.acknowledged()
                return
            except ConnectionClosed:
                wait_s = pause_s(backoff, errno.ECONNREFUSED)
                if wait_s is None:
                    raise
            finally:
                channel.close()
            rank.trace.retries += 1
            await rank.clock.sleep(wait_s)

    async def _receive_successor(
        self, rank: Rank, job: Job, reply: Listener, magic: int
    ) -> Address:
        """Receive the address of the next rank's ring listener from the root, which connects to
        `reply`.
        """
        assert job.check_in is not None
        layout = job.check_in
        channel = await accept_bootstrap(rank, reply, job, magic)
        length = unpack_length(await channel.recv(LENGTH_BYTES), layout.connect_info_bytes)
        successor = layout.unpack_connect_info(await channel.recv(length))
        channel.close()
        reply.close()
        return successor


class NcclMultiRoot(NcclRoot):
    """Formation through several roots, each with consecutive ranks: NCCL 2.23 and later."""

    name = "nccl-multiroot"
    text = (
        "NCCL 2.23 and later with several roots. By default there is one root per 128 ranks, as in "
        "PyTorch."
    )
    ranks_per_root = 128


class NcclRoot222(NcclRoot):
    """Formation through one root, which owns all ranks and answers once all have checked in: NCCL
    2.22 and before.
    """

    name = "nccl-root-2.22"
    text = (
        "NCCL 2.22 and earlier: the ranks check in with one root, which waits for all of them and "
        "then answers in rank order."
    )
    windowable = False

    def __init__(self) -> None:
        """Use the format and the retries of these releases, which have no variants."""
        super().__init__(CHECK_IN_2_18, nccl_backoff_2_23)

    def stagger_s(self, local_id: int, owned: int, threshold: int, rate: float) -> float:
        """Return 1 ms times `local_id` (see Formation.stagger_s). The options don't matter: only
        later releases have them.
        """
        return local_id * 0.001 if owned > UNSTAGGERED_RANKS_2_22 else 0.0
