"""Looks up the addresses of a few ranks, in the store or in the formation's own way, so that a rank
can connect to its peers without an AllGather of all addresses.
"""

from collections.abc import Callable, Sequence

from emucoll.errors import LocalProtocolError
from emucoll.formation.base import Formation
from emucoll.formation.store_client import StoreClient
from emucoll.formation.tcpstore import TcpStoreRing, address_key
from emucoll.net.base import Address
from emucoll.rank import Job, Rank
from emucoll.wire.address import ADDRESS_BYTES, pack_address

PROVIDE_ADDRESSES = (
    "A formation can avoid that with the method provide_addresses, as host-leaders does."
)
"""The advice where the lookup in the store takes much time."""
LARGE_SHARE_OF_LOOKUP = 1 / 3
"""From this share on, it can be the largest of the formation, the lookup and the AllGather."""


def leaves_addresses_in_store(formation: Formation) -> bool:
    """Return whether the store is known to have every rank's address once the ring has formed."""
    # `isinstance` is not enough: a subclass that overrides `form` may not publish the addresses.
    return type(formation).form is TcpStoreRing.form


async def look_up_addresses(
    rank: Rank, job: Job, peers: Sequence[int], publish: Address | None
) -> bytes:
    """Return the packed addresses of the ring listeners of `peers`, one after another.

    If the formation has not left them in the store, every rank gives its own as `publish`. A rank
    that has not kept a connection to the store opens one for the duration of this call.
    """
    if job.nranks == 1 or not (peers or publish):
        return b""
    # Use separate keys, since a user's formation may have put anything under those of `tcpstore`.
    comm = job.comm if publish is None else f"{job.comm}-peer"
    kept = next((client for client in rank.kept if isinstance(client, StoreClient)), None)
    store = kept or await StoreClient.open(rank, job)
    if publish is not None:
        await store.set(address_key(comm, rank.rank), pack_address(publish))
    keys = tuple(address_key(comm, peer) for peer in peers)
    addresses = await store.multi_get(keys, ADDRESS_BYTES) if keys else b""
    if kept is None:
        store.close()
    return addresses


def check_provided(
    provided: object, peers: Sequence[int], true_address: Callable[[int], Address]
) -> bytes:
    """Return the packed addresses that a formation has provided for `peers`. Raises
    LocalProtocolError if they are wrong, which a computed AllGather would not notice.
    """
    if not isinstance(provided, list | tuple) or isinstance(provided, Address):
        raise LocalProtocolError(
            f"provide_addresses returned {type(provided).__name__}: expected a list of addresses"
        )
    if len(provided) != len(peers):
        raise LocalProtocolError(
            f"provide_addresses returned {len(provided)} of the {len(peers)} addresses that it was "
            "asked for"
        )
    for peer, address in zip(peers, provided, strict=True):
        if not isinstance(address, Address):
            raise LocalProtocolError(
                f"provide_addresses returned {type(address).__name__} for rank {peer}: expected an "
                "Address, as from unpack_address"
            )
        if address != true_address(peer):
            raise LocalProtocolError(
                f"provide_addresses returned {address} for rank {peer}, whose ring listener is at "
                f"{true_address(peer)}"
            )
    return b"".join(map(pack_address, provided))
