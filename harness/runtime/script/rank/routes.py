"""Decides which library and which GPU would carry a call, and what they have to connect for it."""

import os
from typing import Any, NamedTuple

import numpy as np

from emucoll.harness.runtime.script.messages import MESSAGE_OPS, CollectiveCall
from emucoll.harness.runtime.script.rank.cuda import GPU
from emucoll.harness.runtime.script.rank.groups import GROUPS, Group
from emucoll.harness.runtime.script.rank.kernels import THREAD
from emucoll.harness.runtime.script.rank.link import LINK
from emucoll.harness.runtime.script.rank.marks import GPU_MEMORY, gpu_of, is_on_host
from emucoll.harness.runtime.script.rank.objects import CURRENT
from emucoll.harness.runtime.script.rank.operators import Collective
from emucoll.harness.runtime.script.rank.rules import refused

_CONNECTION_BYTES = 10 << 20
"""NCCL's buffers of one connection for its three protocols (`computeBuffSizes` in `init.cc`)."""
_SHARED_BYTES = 64 << 20
"""The buffers that a communicator's connections to other hosts share in each direction, with 32
channels (`sharedNetBuffersInit` in `transport/net.cc`).
"""
_TO_EVERY_PEER = ("gather", "scatter", "all_to_all")


class Route(NamedTuple):
    """How a call would travel."""

    library: str
    gpu: int | None
    """The index of the GPU on which NCCL would run, if that is known."""
    timeout_s: float


def find_route(group: Group, collective: Collective, given: dict[str, Any]) -> Route:
    """`given` has the operator's arguments by name. Raises PyTorch's error if the group has no
    backend for the tensors.
    """
    if collective.op == "barrier":
        device, gpu = _device_of_barrier(group, given)
    else:
        device, gpu = _device_of_tensors(group, collective)
    if device not in group.libraries:
        raise refused(RuntimeError(f"No backend type associated with device type {device}"))
    library = group.libraries[device]
    timeout_ms = given.get("timeout", -1)
    timeout_s = timeout_ms / 1000 if timeout_ms > 0 else group.timeout_s(library)
    return Route(library, gpu if library == "nccl" else None, timeout_s)


def _device_of_barrier(group: Group, given: dict[str, Any]) -> tuple[str, int | None]:
    if "cuda" not in group.libraries or (
        "cpu" in group.libraries and gpu_of(given["tensor"]) is None
    ):
        return "cpu", None
    if named := given.get("device_ids"):
        GPU.check(named[0])
        return "cuda", named[0]
    return "cuda", group.gpu_of_barrier()


def _device_of_tensors(group: Group, collective: Collective) -> tuple[str, int | None]:
    firsts = [tensors[0] for tensors in collective.parts[0] if tensors]
    gpu = next((index for index in map(gpu_of, firsts) if index is not None), None)
    origin = THREAD.inputs
    if gpu is None and origin is not None:  # a functional collective
        gpu = origin.gpu
    if gpu is not None:
        is_mixed = THREAD.sees_collective and any(map(is_on_host, firsts))
        if is_mixed and CURRENT.call is None and group.libraries.get("cuda") == "nccl":
            raise refused(ValueError("Tensors must be CUDA and dense"))
        return "cuda", gpu
    if CURRENT.call is not None:  # emucoll keeps the pickles of objects on the host
        return ("cpu", None) if "cpu" in group.libraries else ("cuda", GPU.index)
    if THREAD.sees_collective and any(map(is_on_host, firsts)):
        return "cpu", None
    if origin is not None and not origin.is_unplaced:
        return "cpu", None
    # C++ has made the tensors, on the device of others that we do not see.
    has_gpu_tensors = GPU_MEMORY.allocated > 0 and "cuda" in group.libraries
    return "cuda" if has_gpu_tensors or "cpu" not in group.libraries else "cpu", None


def note_connections(call: CollectiveCall, group: Group, route: Route) -> None:
    """Say in a call what NCCL has to connect before it."""
    if route.library != "nccl" or len(group.members) == 1:
        return
    if route.gpu is not None:
        group.used_gpus.add(route.gpu)
        call.gpu = GPU.visible[route.gpu]
    if not group.has_communicator:
        call.store_prefix = group.store_prefix
        if call.op not in MESSAGE_OPS:  # a message connects only its two ranks
            group.has_communicator = call.creates_communicator = True
            call.timeout_s = GROUPS.store_timeout_s
    if call.op in _TO_EVERY_PEER:
        call.connects_peers = connect_peers(group, route, call.op, call.peer)


def connect_peers(group: Group, route: Route, op: str, root: int | None) -> bool:
    """Count the buffers if NCCL has to connect a root, or all members, to every other member.
    Return whether it has to.
    """
    if route.library != "nccl" or {(op, root), ("all_to_all", None)} & group.peer_connections:
        return False
    group.peer_connections.add((op, root))
    if root in (None, LINK.rank):
        per_host = LINK.job.ranks_per_host
        near = int(np.count_nonzero(group.members // per_host == LINK.rank // per_host))
        far = len(group.members) - near
        nbytes = (near - 1) * _CONNECTION_BYTES
        if os.environ.get("NCCL_NET_SHARED_BUFFERS") == "0":
            nbytes += far * _CONNECTION_BYTES
        elif far:
            nbytes += _SHARED_BYTES
        directions = 2 if root is None else 1
        GPU_MEMORY.connections_on[GPU.index if route.gpu is None else route.gpu] += (
            directions * nbytes
        )
    return True
