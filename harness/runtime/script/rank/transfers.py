"""The `Work` of a `send` or a `recv`, which blocks where that of NCCL or gloo would."""

import threading
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import _create_work_from_future

from emucoll.harness.runtime.script.messages import CollectiveCall, Reply
from emucoll.harness.runtime.script.rank.cuda import GPU
from emucoll.harness.runtime.script.rank.frames import Replacements, transparent
from emucoll.harness.runtime.script.rank.link import LINK
from emucoll.harness.runtime.script.rank.operators import Tensors
from emucoll.harness.runtime.script.rank.rules import nccl_error

_BUFFERED_BYTES = 1 << 20
"""NCCL's buffer for a peer on another host holds 8 steps of NCCL_P2P_NET_CHUNKSIZE. A send that
fits into it can finish before the peer receives. One of gloo never does.
"""


def ask(call: CollectiveCall) -> Reply:
    """Return the coordinator's reply, or raise NCCL's error."""
    reply = LINK.ask(call)
    if reply.nccl_error is not None:
        raise nccl_error(reply.nccl_error)
    return reply


def finished(outputs: Tensors) -> Any:
    """Return the `Work` of a call that is over."""
    future = torch.futures.Future()
    future.set_result(outputs)
    return _create_work_from_future(future)


class _Transfer(dist.Work):  # type: ignore[misc]
    """A message that has been posted."""

    def __init__(self, call: CollectiveCall, deliver: Callable[[Reply], None] | None) -> None:
        super().__init__()
        self.call, self._deliver = call, deliver
        self._source: int | None = None
        _PENDING[self] = None

    def _finish(self, is_poll: bool) -> bool:
        if self not in _PENDING:
            return True
        is_posted = self.call.peer is not None
        call = replace(self.call, awaits_reply=True, is_repeated=is_posted, is_poll=is_poll)
        call.payload = None
        reply = ask(call)
        if reply.has_timed_out:
            return False
        self.complete(reply)
        return True

    def complete(self, reply: Reply) -> None:
        """Write the message into its tensor."""
        if self._deliver is not None:
            self._deliver(reply)
            self._source = int(str(reply.value or 0))
        _PENDING.pop(self, None)

    def wait(self, timeout: Any = None) -> bool:
        if timeout:
            self.call.timeout_s = timeout.total_seconds()
        return self._finish(is_poll=False)

    def is_completed(self) -> bool:
        return self._finish(is_poll=True)

    def _source_rank(self) -> int | None:
        return self._source


class _Batch(dist.Work):  # type: ignore[misc]
    """NCCL returns one `Work` for all messages of `batch_isend_irecv`."""

    def __init__(self, transfers: list[_Transfer]) -> None:
        super().__init__()
        self._transfers = transfers

    def wait(self, timeout: Any = None) -> bool:
        return all(transfer.wait(timeout) for transfer in self._transfers)

    def is_completed(self) -> bool:
        return all(transfer.is_completed() for transfer in self._transfers)


class _Current(threading.local):
    batch: list[_Transfer] | None = None


_CURRENT = _Current()
_PENDING: dict[_Transfer, None] = {}
"""C++ holds a `Work` without keeping its Python object alive."""


def post(call: CollectiveCall, deliver: Callable[[Reply], None] | None) -> Any:
    """Begin a send, or a receive that ends with `deliver`. Return its `Work`."""
    is_nccl, batch = call.backend == "nccl", _CURRENT.batch
    if is_nccl and batch is None:
        _wait_for_opposite_messages(call)
    call.awaits_reply = False
    if call.peer not in (None, LINK.rank):
        LINK.ask(call)
    if is_nccl and deliver is None and call.nbytes <= _BUFFERED_BYTES and call.peer != LINK.rank:
        return finished([])
    transfer = _Transfer(call, deliver)
    if batch is not None:
        batch.append(transfer)
    if call.peer == LINK.rank:
        _deliver_to_self(transfer)
    return transfer


def _wait_for_opposite_messages(call: CollectiveCall) -> None:
    """Outside a batch, NCCL runs the messages of two ranks one after another on one stream."""
    for transfer in list(_PENDING):
        earlier = transfer.call
        is_same_pair = (earlier.group, earlier.peer) == (call.group, call.peer)
        if is_same_pair and earlier.backend == "nccl" and earlier.op != call.op:
            transfer.wait()


def _deliver_to_self(transfer: _Transfer) -> None:
    """A batch may hold both ends of a message, as in a ring of one rank."""
    call = transfer.call
    for other in list(_PENDING):
        if (other.call.group, other.call.peer) == (
            call.group,
            call.peer,
        ) and other.call.op != call.op:
            sent = call if call.op == "send" else other.call
            for end in (transfer, other):
                known = {} if sent.payload is None else {LINK.rank: sent.payload}
                end.complete(Reply(0, sent.trust, known, is_skipped=sent.is_skipped))
            return


def _begin_batch(_group: Any, _device: Any) -> None:
    _CURRENT.batch = []


def _end_batch(_group: Any, _device: Any) -> Any:
    transfers, _CURRENT.batch = _CURRENT.batch or [], None
    return _Batch(transfers) if transfers else finished([])


def _synchronize() -> None:
    for transfer in list(_PENDING):
        if transfer.call.backend == "nccl":
            transfer.wait()


def install(_replacements: Replacements) -> None:
    """Replace the coalescing of messages, and let the GPU wait for them."""
    dist.ProcessGroup._start_coalescing = _begin_batch
    dist.ProcessGroup._end_coalescing = _end_batch
    GPU.on_synchronize = _synchronize
    wait = dist.Work.wait

    @transparent
    def wait_with_timeout(work: Any, *arguments: Any, **keywords: Any) -> Any:
        # The Work that `finished` returns refuses a timeout, although it never has to wait.
        try:
            return wait(work, *arguments, **keywords)
        except RuntimeError as error:
            if "finite timeout not implemented" not in str(error):
                raise
        return wait(work)

    dist.Work.wait = wait_with_timeout
