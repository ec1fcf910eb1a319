"""Calculates the time of a script's collectives, store requests and files.

The algorithms are those of NCCL 2.29 and of the gloo in PyTorch 2.13. A cluster file describes only
the network that carries TCP, so NCCL's collectives get its latency and bandwidth as well. For large
tensors that is slower than NVLink or RDMA.
"""

from collections.abc import Iterable

from emucoll.harness.runtime.simulation.script_job import StorageLoad, StoreLoad, Transfer
from emucoll.harness.spec.profiles.clusters import Storage
from emucoll.sim.cost import Costs
from emucoll.sim.store_programs import store_read_s
from emucoll.wire.tcpstore import Op, Request

_SIZE_BYTES = 8
"""Ranks exchange the length of each pickle as an int64, before they exchange the pickles."""
_WITHOUT_REPLY = ("set", "append")
_BATCHES = {
    "get": (Op.WAIT, Op.MULTI_GET),  # PyTorch's client waits for a key before it gets it
    "set": (Op.MULTI_SET,),
}
"""The requests of a call. Any other call makes one, whose keys cost as much as those of a WAIT."""


def transfers_s(calls: Iterable[tuple[Transfer, int]], costs: Costs) -> float:
    """Return the time of a rank that makes each of these calls so many times."""
    return sum(count * transfer_s(transfer, costs) for transfer, count in calls)


def transfer_s(transfer: Transfer, costs: Costs) -> float:
    """Return the time of one call, from when the last member makes it."""
    if transfer.size == 1:
        return 0.0
    sizes_bytes = _SIZE_BYTES * transfer.size
    match transfer.op:
        case "all_gather_object":
            steps = [("all_gather", sizes_bytes), ("all_gather", transfer.nbytes)]
        case "gather_object":
            steps = [("all_gather", sizes_bytes), ("gather", transfer.nbytes)]
        case "broadcast_object_list":
            steps = [("broadcast", _SIZE_BYTES), ("broadcast", transfer.nbytes)]
        case "scatter_object_list":
            steps = [("broadcast", _SIZE_BYTES), ("scatter", transfer.nbytes)]
            steps.append(("scatter", sizes_bytes))
        case "send_object_list" | "recv_object_list":
            steps = [("send", _SIZE_BYTES), ("send", transfer.nbytes)]
        case op:
            steps = [(op, transfer.nbytes)]
    cost_of = _nccl_s if transfer.backend == "nccl" else _gloo_s
    seconds = sum(cost_of(transfer._replace(op=op, nbytes=nbytes), costs) for op, nbytes in steps)
    if transfer.connects_peers:
        seconds += (transfer.size - 1) * costs.peer_connect_s
    return seconds


def _latencies_s(transfer: Transfer, costs: Costs) -> tuple[float, float]:
    """Return the latency within a host, and that between the most distant members."""
    return costs.latency_between(0, 0), costs.latency_between(0, transfer.hosts - 1)


def _direct_s(transfer: Transfer, costs: Costs) -> float:
    """Return the time of a call in which one rank serves its peers one after another."""
    peers = transfer.size - 1
    cpu_s = {
        "gather": costs.send_s + peers * costs.recv_s,
        "scatter": peers * costs.send_s + costs.recv_s,
        "all_to_all": peers * (costs.send_s + costs.recv_s),
    }.get(transfer.op, costs.send_s + costs.recv_s)
    return cpu_s + _latencies_s(transfer, costs)[1] + transfer.nbytes * costs.byte_s


def _nccl_s(transfer: Transfer, costs: Costs) -> float:
    """NCCL's rings and trees have a hop for each host, and NVLink adds little to that."""
    near_s, far_s = _latencies_s(transfer, costs)
    bytes_s, hosts = transfer.nbytes * costs.byte_s, transfer.hosts
    if transfer.op in ("all_reduce", "barrier"):  # up a tree, and down again
        return 2 * (near_s + (hosts - 1).bit_length() * far_s + bytes_s)
    if transfer.op in ("all_gather", "reduce_scatter", "broadcast", "reduce"):  # a pipelined ring
        return near_s + (hosts - 1) * far_s + bytes_s
    return _direct_s(transfer, costs)


def _gloo_s(transfer: Transfer, costs: Costs) -> float:
    """Each hop of gloo is a message over TCP, also within a host."""
    near_s, far_s = (hop_s + costs.send_s + costs.recv_s for hop_s in _latencies_s(transfer, costs))
    bytes_s, levels = transfer.nbytes * costs.byte_s, (transfer.size - 1).bit_length()
    ring_s = (transfer.size - transfer.hosts) * near_s + (transfer.hosts - 1) * far_s + bytes_s
    match transfer.op:
        case "all_gather":
            return ring_s
        case "all_reduce" | "reduce_scatter":  # PyTorch makes the second of the first
            return 2 * ring_s
        case "reduce":
            return ring_s + _direct_s(transfer._replace(op="gather"), costs)
        case "broadcast":  # a binomial tree, whose root sends all data once for each level
            return levels * (far_s + bytes_s)
        case "barrier":
            return levels * far_s
    return _direct_s(transfer, costs)


def store_load_s(load: StoreLoad, costs: Costs) -> float:
    """Return the time of the store's one thread, or that of the busiest client if it is longer."""
    ops = _BATCHES.get(load.op, (Op.WAIT,))
    has_reply = load.op not in _WITHOUT_REPLY
    keys = max(1, round(load.keys / load.calls))  # of the mean call
    batch = (bytes(round(load.key_bytes / max(1.0, load.keys))),) * keys
    request_s = store_read_s(costs) + has_reply * costs.send_s
    value_bytes = 0.0
    if load.op == "get":
        value_bytes = max(0.0, load.nbytes - len(ops) * load.key_bytes) / load.calls
    served_s = sum(request_s + costs.batch.store_s(Request(op, batch), value_bytes) for op in ops)
    served_s += load.nbytes / load.calls * costs.byte_s
    waited_s = len(ops) * (costs.send_s + has_reply * (2 * costs.latency_s + costs.recv_s))
    waited_s += costs.batch.client_s(len(ops) * (keys - 1), (load.op == "get") * (keys - 1))
    return max(load.calls * served_s, load.most_calls * (served_s + waited_s))


def storage_load_s(load: StorageLoad, storage: Storage) -> float:
    """Return the time of the file servers, or that of the busiest client if it is longer. No cache
    is assumed, and neither that one file or one folder is slower than many.
    """
    host_s = load.host_bytes / storage.host_bandwidth
    if load.is_local:
        return host_s
    calls_s = max(load.calls / storage.metadata_rate, load.most_calls * storage.call_time)
    return calls_s + max(host_s, load.nbytes / storage.total_bandwidth)
