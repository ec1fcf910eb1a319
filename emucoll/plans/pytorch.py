"""PyTorch's part of an initialization, before NCCL's own: each rank connects to the store, counts
itself there, and learns the unique ids of the roots.

Source: PyTorch 2.13, TCPStore.cpp and ProcessGroupNCCL.cpp (broadcastUniqueNCCLID up to 128 ranks,
allgatherUniqueNCCLIDs above); from 2.15 on, nccl2/NCCLBootstrap.cpp. It is emulated as under
torchrun, for the first communicator of the process group: the agent owns the store, every rank is a
client, and no rank polls for the others. Each attempt has keys of its own.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache

from emucoll.errors import RemoteProtocolError
from emucoll.formation.store_client import READ_BYTES, Store, StoreClient, pytorch_pauses
from emucoll.plans.nccl import NCCL_PLANS, with_several_roots
from emucoll.plans.steps import Plan, Request, Requests
from emucoll.rank import Job, Rank
from emucoll.wire.nccl import UNIQUE_ID_BYTES, root_of, root_ranks
from emucoll.wire.tcpstore import (
    LENGTH_BYTES,
    NONCE_BYTES,
    NUMBER_BYTES,
    add_request,
    multi_get_request,
    ping,
    set_request,
    user_key,
    validate,
    wait_request,
)

COUNT_KEY = b"init/"
"""The key under which the store counts its clients; each adds 1."""


_FOREIGN_IDS_MESSAGE = (
    "the store holds the unique ids of another run. PyTorch uses the same keys in every run, so "
    "each run needs a new store"
)
"""The error message for ids that another run has stored."""


def id_key(attempt: int, iroot: int | None = None, group: int = 0) -> bytes:
    """Return the key under which the owner of root `iroot` stores the root's unique id. None stands
    for the only root. `group` is the name of the process group.
    """
    return _group_key(attempt, group, "0" if iroot is None else f"UniqueNCCLID:{iroot}")


def _nccl2_id_key(attempt: int, iroot: int | None, group: int) -> bytes:
    """Return the key of `id_key` as the back end nccl2 has it, for its first generation."""
    index = "" if iroot is None else f"_{iroot}"
    return _group_key(attempt, group, f"{group}/nccl_storekey_0{index}")


def _group_key(attempt: int, group: int, key: str) -> bytes:
    return user_key(f"/worker/attempt_{attempt}/default_pg/{group}//cuda//{key}")


@lru_cache(maxsize=8)
def _id_keys(
    key: Callable[[int, int | None, int], bytes], attempt: int, group: int, nroots: int
) -> tuple[bytes, ...]:
    """Return the keys of all roots' unique ids."""
    return tuple(key(attempt, each if nroots > 1 else None, group) for each in range(nroots))


@lru_cache(maxsize=1)
def _ids_match(ids: bytes, packed_ids: bytes) -> bool:
    """Return whether the ids from the store are the job's. All ranks ask this of the same long
    strings, so the result is kept.
    """
    return ids == packed_ids


class PyTorchStart:
    """PyTorch's part of an initialization (implements `emucoll.plans.steps.Front`)."""

    name = "pytorch"
    text = (
        "connects to the store, registers under init/, and exchanges unique ids through the store"
    )
    server = "store"
    initializes_groups_at_once = False
    """Whether `new_group` makes a communicator, or leaves that to the first collective."""

    def leaders(self, nranks: int, nroots: int) -> list[int]:
        """Return the ranks that own a root: all others wait for the ids that these store."""
        return [root_ranks(nranks, nroots, iroot).start for iroot in range(nroots)]

    async def start(self, rank: Rank, job: Job) -> None:
        """Run one rank's part. The rank keeps its connection to the store."""
        with rank.span("pytorch.store", peer="store"):
            client = await StoreClient.open(rank, job, pytorch_pauses)
            rank.kept = (*rank.kept, client)
        with rank.span("pytorch.init", peer="store"):
            await client.add(COUNT_KEY, 1)
        await self.learn_ids(rank, client, job, self.id_keys(job.attempt, 0, len(job.roots)))

    def id_keys(self, attempt: int, group: int, nroots: int) -> tuple[bytes, ...]:
        """Return the keys of the unique ids of a process group's roots."""
        return _id_keys(id_key, attempt, group, nroots)

    async def learn_ids(self, rank: Rank, store: Store, job: Job, keys: tuple[bytes, ...]) -> None:
        """Learn a communicator's unique ids. Raises RemoteProtocolError if they are not its own."""
        iroot = root_of(rank.rank, job.nranks, len(keys))
        owner = root_ranks(job.nranks, len(keys), iroot).start
        is_owner = rank.rank == owner
        with rank.span("pytorch.unique_ids", peer="store" if is_owner else owner):
            if is_owner:
                await store.set(keys[iroot], job.roots[iroot].pack())
            ids = await self.fetch_ids(store, keys, is_owner)
        if ids is not None and not _ids_match(ids, job.packed_ids):
            raise RemoteProtocolError(_FOREIGN_IDS_MESSAGE)

    async def fetch_ids(
        self, store: Store, keys: tuple[bytes, ...], is_owner: bool
    ) -> bytes | None:
        """Return the unique ids from the store, or None for the owner of the only root."""
        if len(keys) > 1:
            return await store.multi_get(keys, UNIQUE_ID_BYTES)
        return None if is_owner else await store.get(keys[0], UNIQUE_ID_BYTES)

    def requests(self, job: Job) -> Requests | None:
        """See `Front.requests`."""
        nroots = len(job.roots)
        keys = self.id_keys(job.attempt, 0, nroots)
        if nroots == 1:  # not all ranks ask the same: the owner does not ask for its own id
            return None
        if len(multi_get_request(keys)) > READ_BYTES:  # the store would need several reads for it
            return None
        ids_bytes = nroots * (LENGTH_BYTES + UNIQUE_ID_BYTES)
        owners = self.leaders(job.nranks, nroots)
        stored = (set_request(key, root.pack()) for key, root in zip(keys, job.roots, strict=True))
        greeting = len(validate()) + len(ping(0))
        return Requests(
            (
                Request("pytorch.store", greeting, NONCE_BYTES),
                Request("pytorch.init", len(add_request(COUNT_KEY, 1)), NUMBER_BYTES),
                # PyTorch's `multi_get` is two requests: a WAIT for all keys, then MULTI_GET.
                Request("pytorch.unique_ids", len(wait_request(keys)), 1),
                Request(
                    "pytorch.unique_ids",
                    len(multi_get_request(keys)),
                    ids_bytes,
                    -(-ids_bytes // READ_BYTES),
                ),
            ),
            {owner: len(request) for owner, request in zip(owners, stored, strict=True)},
            awaiting=2,
        )


class Nccl2Start(PyTorchStart):
    """The same with the back end nccl2, which is PyTorch's `nccl` since 2.15."""

    text = (
        "connects to the store, registers under init/, and exchanges unique ids through the store, "
        "for which all ranks wait twice"
    )
    initializes_groups_at_once = True

    def id_keys(self, attempt: int, group: int, nroots: int) -> tuple[bytes, ...]:
        """See PyTorchStart.id_keys."""
        return _id_keys(_nccl2_id_key, attempt, group, nroots)

    async def fetch_ids(self, store: Store, keys: tuple[bytes, ...], is_owner: bool) -> bytes:
        """See PyTorchStart.fetch_ids. The call of MULTI_GET sends the same WAIT once more."""
        await store.wait(keys)
        return await store.multi_get(keys, UNIQUE_ID_BYTES)

    def requests(self, job: Job) -> Requests | None:
        """See `Front.requests`."""
        if (legacy := super().requests(job)) is None:
            return None
        *before, wait, get = legacy.requests
        return legacy._replace(requests=(*before, wait, wait, get))


def _plan(name: str, release: str, nccl: str, front: PyTorchStart) -> Plan:
    """Return the plan of a release of PyTorch with a release of NCCL."""
    return replace(
        with_several_roots(next(plan for plan in NCCL_PLANS if plan.name == f"nccl-{nccl}")),
        name=name,
        text=f"PyTorch {release} under torchrun, then NCCL {nccl} with a root per 128 ranks",
        front=front,
    )


PYTORCH = _plan("pytorch", "2.13", "2.28.9", PyTorchStart())
PYTORCH_PLANS = (
    PYTORCH,
    _plan("pytorch-2.13", "2.13", "2.29.7", PyTorchStart()),
    _plan("pytorch-2.14", "2.14", "2.30.7", PyTorchStart()),
    _plan("pytorch-2.15", "2.15", "2.30.7", Nccl2Start()),
    _plan("pytorch-2.16", "2.16 without TLS", "2.32.3", Nccl2Start()),
)
"""A plan that is named after a release uses the NCCL that ships with that release's wheels."""
