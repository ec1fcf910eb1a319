"""The state of an NCCL root, without any input or output.

`RootState` follows the root thread of NCCL 2.23 to 2.32 (`bootstrapRoot`), which forwards eagerly:
as soon as a rank and its successor have both checked in, the successor's ring address is sent to
the rank's reply listener. `CollectingRootState` follows the root of NCCL 2.22 and before, which
answers in rank order once all ranks have checked in. Both send every owned rank its successor's
address exactly once. `RootState` drops an address as soon as no rank needs it, so it keeps at most
two addresses per rank. This module must not know sockets, time or order of arrival.

Both are stricter than NCCL: a real eager root notices a second check-in of a rank only while it
still holds one of that rank's addresses, and before 2.29 no root checks that the rank is in range.
"""

from emucoll.errors import RemoteProtocolError
from emucoll.wire.address import Address
from emucoll.wire.nccl import CheckIn, CheckInLayout, root_ranks

_CONSEQUENCE = (
    "NCCL's root would quit here, and the ranks that it has not answered would wait forever"
)
"""The end of the error messages for a refused check-in: its effect in a real job."""


class _CheckIns:
    """The ranks that may check in with root `iroot` of `nroots`, and which of them have.

    Raises LocalProtocolError unless 1 <= nroots <= nranks and 0 <= iroot < nroots.
    """

    def __init__(self, nranks: int, iroot: int = 0, nroots: int = 1) -> None:
        owned = root_ranks(nranks, nroots, iroot)
        self._nranks = nranks
        self._iroot = iroot
        self._nroots = nroots
        self._first = owned.start
        self._owned = len(owned)
        # With several roots, the next root's first rank checks in here too, after this root's last.
        self._slots = self._owned + (nroots > 1)
        self._seen = bytearray(self._slots)
        self._received = 0

    @property
    def expected(self) -> int:
        """The number of expected check-ins: one per owned rank, and one more with several roots."""
        return self._slots

    @property
    def received(self) -> int:
        """The number of valid check-ins so far."""
        return self._received

    @property
    def complete(self) -> bool:
        """True if all expected check-ins have been received."""
        return self._received == self._slots

    def _admit(self, c: CheckIn) -> int:
        """Record a valid check-in and return the rank's local id, its index among this root's
        ranks.
        """
        local = self._local_id(c)
        self._seen[local] = 1
        self._received += 1
        return local

    def _local_id(self, c: CheckIn) -> int:
        """Return the local id of a check-in's rank. Raises RemoteProtocolError if the check-in is
        not valid here.
        """
        if (c.nranks, c.iroot, c.nroots) != (self._nranks, self._iroot, self._nroots):
            raise self._refusal(
                c,
                f"expects root {c.iroot} of {c.nroots} for {c.nranks} ranks, but this is root "
                f"{self._iroot} of {self._nroots} for {self._nranks} ranks",
            )
        if c.offset != 0:
            raise self._refusal(
                c, f"grows a communicator (offset {c.offset}), which is not emulated"
            )
        local = c.rank - self._first
        if not 0 <= local < self._slots:
            last = self._first + self._slots - 1
            raise self._refusal(
                c, f"is not among the ranks {self._first}..{last} that root {self._iroot} expects"
            )
        if self._seen[local]:
            raise self._refusal(c, "has already checked in")
        return local

    @staticmethod
    def _refusal(c: CheckIn, what: str) -> RemoteProtocolError:
        return RemoteProtocolError(f"rank {c.rank} (ring listener {c.ring}) {what}. {_CONSEQUENCE}")


class RootState(_CheckIns):
    """The state of root `iroot` of `nroots`, which forwards eagerly, for a communicator of `nranks`
    ranks.

    Raises LocalProtocolError unless 1 <= nroots <= nranks and 0 <= iroot < nroots.
    """

    def __init__(self, nranks: int, iroot: int = 0, nroots: int = 1) -> None:
        super().__init__(nranks, iroot, nroots)
        # By local id: the ring addresses that the predecessors still need, and the reply listeners
        # that have not been answered.
        self._ring: dict[int, Address] = {}
        self._reply: dict[int, Address] = {}

    def check_in(self, c: CheckIn) -> list[tuple[Address, Address]]:
        """Record a check-in and return the answers that are due now, in NCCL's order.

        An answer is a pair (reply listener to connect to, ring address to send). There are up to
        two: the predecessor's, then the newcomer's own. Raises RemoteProtocolError, without any
        change, for a rank that this root does not own, one that has already checked in, or a
        communicator of another size.
        """
        local = self._admit(c)
        due = []
        # The predecessor goes first, as in NCCL. A lone rank relies on this order: it is its own
        # successor, so the second call needs the address that the first one stores.
        waiting = self._take_predecessor(local, c)
        if waiting is not None:
            due.append((waiting, c.ring))
        successor = self._take_successor(local, c)
        if successor is not None:
            due.append((c.reply, successor))
        return due

    def finish(self) -> list[tuple[Address, Address]]:
        """Return the answers that are still due after the last check-in, in rank order.

        NCCL's root makes this pass too. With eager forwarding there are none left: each was due as
        soon as the second of a rank and its successor had checked in. So the list is empty unless
        forwarding is broken.
        """
        ready = [local for local in sorted(self._reply) if self._next(local) in self._ring]
        return [(self._reply.pop(local), self._ring.pop(self._next(local))) for local in ready]

    def _next(self, local: int) -> int:
        """Return the local id of a rank's successor."""
        return (local + 1) % self._slots

    def _take_predecessor(self, local: int, c: CheckIn) -> Address | None:
        """Return the reply listener of the predecessor if that is waiting; else keep this rank's
        ring address for it and return None.
        """
        if self._nroots > 1 and local == 0:
            return None  # the previous root owns the predecessor and answers it
        previous = (local - 1) % self._slots
        waiting = self._reply.pop(previous, None)
        if waiting is None:
            self._ring[local] = c.ring
        return waiting

    def _take_successor(self, local: int, c: CheckIn) -> Address | None:
        """Return the successor's ring address if it is known; else keep this rank's reply listener
        until it is and return None.
        """
        if local == self._owned:
            return None  # this is the next root's first rank, which that root answers
        successor = self._ring.pop(self._next(local), None)
        if successor is None:
            self._reply[local] = c.reply
        return successor


class CollectingRootState(_CheckIns):
    """The state of the only root of a communicator of `nranks` ranks, which answers once all ranks
    have checked in.

    Raises LocalProtocolError unless nranks >= 1.
    """

    def __init__(self, nranks: int) -> None:
        super().__init__(nranks)
        self._check_ins: list[CheckIn | None] = [None] * nranks

    def check_in(self, c: CheckIn) -> list[tuple[Address, Address]]:
        """Record a check-in. Returns an empty list, since all answers come from `finish`.

        Raises RemoteProtocolError, without any change, for a rank that is out of range, one that
        has already checked in, or a communicator of another size.
        """
        self._check_ins[self._admit(c)] = c
        return []

    def finish(self) -> list[tuple[Address, Address]]:
        """Return all answers in rank order, each as a pair (reply listener to connect to, ring
        address to send). Must be called once, when `complete` is true.
        """
        check_ins = [c for c in self._check_ins if c is not None]
        assert len(check_ins) == self._slots, "somebody has not checked in"
        following = check_ins[1:] + check_ins[:1]
        return [
            (c.reply, successor.ring) for c, successor in zip(check_ins, following, strict=True)
        ]


def state_of_root(
    layout: CheckInLayout, nranks: int, iroot: int = 0, nroots: int = 1
) -> RootState | CollectingRootState:
    """Return the state of root `iroot` of `nroots` for the NCCL releases that use this layout of a
    check-in.
    """
    return CollectingRootState(nranks) if layout.collects else RootState(nranks, iroot, nroots)
