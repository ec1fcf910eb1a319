"""PyTorch's part of an initialization, before NCCL's own: each rank connects to the store, counts
itself there, and learns the unique ids of the roots.

Source: PyTorch 2.13, TCPStore.cpp and ProcessGroupNCCL.cpp (broadcastUniqueNCCLID up to 128 ranks,
allgatherUniqueNCCLIDs above). It is emulated as under torchrun, for the first communicator of the
process group: the agent owns the store, every rank is a client, and no rank polls for the others.
Each attempt has keys of its own.
"""

from dataclasses import replace
from functools import lru_cache

from emucoll.errors import RemoteProtocolError
from emucoll.formation.store_client import READ_BYTES, StoreClient, pytorch_pauses
from emucoll.plans.nccl import NCCL_PLANS, with_several_roots
from emucoll.plans.steps import Request, Requests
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
    "the store holds unique ids of another run: PyTorch's keys are the same in every run, so a "
    "store serves one, and has to be new"
)
"""The error message for ids that another run has stored."""


def id_key(attempt: int, iroot: int | None = None) -> bytes:
    """Return the key under which the owner of root `iroot` stores the root's unique id. None stands
    for the only root.
    """
    which = "0" if iroot is None else f"UniqueNCCLID:{iroot}"
    return user_key(f"/worker/attempt_{attempt}/default_pg/0//cuda//{which}")


@lru_cache(maxsize=8)
def _id_keys(attempt: int, nroots: int) -> tuple[bytes, ...]:
    """Return the keys of all roots' unique ids."""
    return tuple(id_key(attempt, each) for each in range(nroots))


@lru_cache(maxsize=1)
def _ids_match(ids: bytes, packed_ids: bytes) -> bool:
    """Return whether the ids from the store are the job's. All ranks ask this of the same long
    strings, so the result is kept.
    """
    return ids == packed_ids


class PyTorchStart:
    """PyTorch's part of an initialization (implements `emucoll.plans.steps.Front`)."""

    name = "pytorch"
    text = "store connect, init/, unique ids through the store"
    server = "store"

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
        r, n, nroots = rank.rank, job.nranks, len(job.roots)
        iroot = root_of(r, n, nroots)
        owner = root_ranks(n, nroots, iroot).start
        with rank.span("pytorch.unique_ids", peer=owner if r != owner else "store"):
            if nroots == 1:
                await self._broadcast(client, r, job)
                return
            if r == owner:
                await client.set(id_key(job.attempt, iroot), job.roots[iroot].pack())
            ids = await client.multi_get(_id_keys(job.attempt, nroots), UNIQUE_ID_BYTES)
        if not _ids_match(ids, job.packed_ids):
            raise RemoteProtocolError(_FOREIGN_IDS_MESSAGE)

    def requests(self, job: Job) -> Requests | None:
        """See `Front.requests`."""
        nroots = len(job.roots)
        keys = _id_keys(job.attempt, nroots)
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

    async def _broadcast(self, client: StoreClient, r: int, job: Job) -> None:
        """Store the only root's unique id as rank 0, or read it as another rank."""
        key = id_key(job.attempt)
        if r == 0:
            await client.set(key, job.packed_ids)
            return
        its = await client.get(key, UNIQUE_ID_BYTES)
        if its != job.packed_ids:
            raise RemoteProtocolError(_FOREIGN_IDS_MESSAGE)


_NCCL_2_28_9 = next(plan for plan in NCCL_PLANS if plan.name == "nccl-2.28.9")
PYTORCH = replace(
    with_several_roots(_NCCL_2_28_9),
    name="pytorch",
    text="PyTorch 2.13 under torchrun, then NCCL 2.28.9 with a root per 128 ranks",
    front=PyTorchStart(),
)
