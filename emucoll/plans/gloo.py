"""What a member of a gloo group does in its call of `new_group`: it listens, publishes its address
in the store, reads the addresses of all members, and connects to each of them (the full mesh).

Source: the gloo of PyTorch 2.13 with its default settings, `createAndConnectAllPairs` in
transport/tcp/context.cc. Emulated ranks run all of this. The clients of a projection make only its
store requests.
"""

from collections.abc import Sequence
from functools import lru_cache
from struct import Struct

from emucoll.errors import RemoteProtocolError
from emucoll.formation.store_client import Store
from emucoll.net.base import Address, Channel, Listener, within
from emucoll.rank import Job, Rank
from emucoll.wire.address import pack_address, unpack_address
from emucoll.wire.tcpstore import user_key

REQUESTS_PER_MEMBER = 3
"""The requests with which a rank reads one member's address: WAIT, WAIT and GET."""
_HOST_NAME = b"emulated"
_HEAD = Struct(f"<Q{len(_HOST_NAME)}sQ128sq")
"""The start of a member's value: its host name after the length, then after their length a
`sockaddr_storage` and a sequence number, which is -1.
"""
_ADDRESS_LENGTH = 136
_PAIR_ID = Struct("<q")
"""A value ends with one id for each member. A member begins its connection with its id."""


def value_bytes(size: int) -> int:
    """Return the length of what each member of a group of `size` ranks publishes."""
    return _HEAD.size + size * _PAIR_ID.size


def address_keys(attempt: int, group: int, size: int) -> tuple[bytes, ...]:
    """Return the key of each member of the process group whose name is `group`."""
    # A group's store lies within that of the default group, whose name is 0.
    prefix = user_key(f"/worker/attempt_{attempt}/default_pg/0//{group}//cpu//0/")
    return tuple(b"%s%d" % (prefix, member) for member in range(size))


async def fetch_value(store: Store, key: bytes, size: int) -> bytes:
    """Return what one member has published. gloo waits for the key, and `get` waits once more."""
    await store.wait((key,))
    return await store.get(key, value_bytes(size))


async def connect_full_mesh(
    rank: Rank, store: Store, job: Job, keys: Sequence[bytes]
) -> list[Channel | Listener]:
    """Connect a rank, under its number in the group, to all other members, whose keys are `keys`.
    Return its listener and its connections, which stay open as long as the group exists.
    """
    size = len(keys)
    with rank.span("gloo.listen"):
        listener = rank.network.listen()
    with rank.span("gloo.store", peer="store"):
        await store.set(keys[rank.rank], _pack_value(listener.address, size))
    addresses = []
    for member, key in enumerate(keys):  # its own key too
        with rank.span("gloo.store", peer="store" if member == rank.rank else member):
            addresses.append(_unpack_address(await fetch_value(store, key, size), size))
    # The pairs are connected one at a time, each by the side that has the greater address.
    own_order = _address_order(listener.address)
    channels: dict[int, Channel] = {}
    for member, address in enumerate(addresses):
        if member == rank.rank:
            continue
        with rank.span("gloo.formation", peer=member):
            if own_order > _address_order(address):
                channels[member] = await rank.network.connect(address, job.deadline_s)
                await channels[member].send(_PAIR_ID.pack(rank.rank))
            while member not in channels:  # later members may have connected before this one
                await _accept_member(rank, listener, job, channels, size)
    return [listener, *channels.values()]


async def _accept_member(
    rank: Rank, listener: Listener, job: Job, channels: dict[int, Channel], size: int
) -> None:
    """Accept a connection and enter it in `channels`, or drop it unless a new member opened it."""
    channel = await listener.accept()
    try:
        (member,) = _PAIR_ID.unpack(await within(job.handshake_s, channel.recv(_PAIR_ID.size)))
    except TimeoutError:
        reason = f"silent for {job.handshake_s:g} s before its gloo pair id"
    except RemoteProtocolError as error:
        reason = str(error)
    else:
        if 0 <= member < size and member != rank.rank and member not in channels:
            channels[member] = channel
            return
        reason = f"gloo pair id {member} does not belong to a member that has yet to connect"
    rank.trace.dropped.append(reason)
    channel.close()


@lru_cache(maxsize=8)
def _pair_ids(size: int) -> bytes:
    """Return the pair ids of a new listener, which numbers the members from 0."""
    return b"".join(map(_PAIR_ID.pack, range(size)))


def _pack_value(address: Address, size: int) -> bytes:
    head = _HEAD.pack(len(_HOST_NAME), _HOST_NAME, _ADDRESS_LENGTH, pack_address(address), -1)
    return head + _pair_ids(size)


def _unpack_address(value: bytes, size: int) -> Address:
    """Return the address in a member's value. Raises RemoteProtocolError if it has none."""
    if len(value) != value_bytes(size):
        raise RemoteProtocolError(
            f"the store has {len(value)} bytes for a member of a gloo group of {size} ranks, not "
            f"{value_bytes(size)}"
        )
    _, _, _, socket_address, _ = _HEAD.unpack_from(value)
    return unpack_address(socket_address)


def _address_order(address: Address) -> tuple[bytes, int]:
    """Return what gloo compares: the host's bytes, then the port without swapping its bytes."""
    packed = pack_address(address)
    return packed[4:], int.from_bytes(packed[2:4], "little")
