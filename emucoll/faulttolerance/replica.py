"""A replica's identity, and what it knows of its job when it starts."""

from dataclasses import dataclass

from emucoll.net.base import Address
from emucoll.wire.replicas import Hello, pack


@dataclass(frozen=True, slots=True)
class Replica:
    """One incarnation of a replica, that is, the replica from one start to its end."""

    number: int
    incarnation: int
    """The number of times that the replica has been started before."""
    ranks: int
    magic: bytes
    """The job's magic, 8 bytes."""
    coordinator: Address
    """The address of the job's coordinator."""
    deadline_s: float
    """Seconds after which a wait for another process fails."""
    handshake_s: float = 10.0
    """Seconds that a new peer has to send its hello."""
    lighthouse: bool = False
    """True if the coordinator is torchft's lighthouse."""
    epoch: int = 0
    """The epoch of the checkpoint from which the replica starts; 0: it has none."""
    contributors: int | None = None
    """The most replicas whose gradients count. Any others are spares. None: all count."""
    quorum_timeout_s: float | None = None
    """Seconds for which the manager waits for a view before the replica ends. None: no limit."""

    @property
    def key(self) -> tuple[int, int]:
        """Return the number and the incarnation, which no other process of the job has, earlier
        incarnations of this replica included.
        """
        return self.number, self.incarnation

    @property
    def hello(self) -> bytes:
        """Return the bytes with which the replica introduces itself to emucoll's own
        coordinator.
        """
        return pack(Hello(self.magic, self.number, self.incarnation))
