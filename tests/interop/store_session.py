"""For a Python that has torch: runs the store's scripts for real and as programs, all from one
process since importing PyTorch takes seconds, and writes what has happened to the file RESULT.

The programs' modules are imported before the first run, as those of a user's tests are.
"""

import json
import multiprocessing
import os
import sys
from multiprocessing.queues import SimpleQueue
from pathlib import Path

import msgspec
import torch
import torch.distributed as dist

from emucoll.api import run, spec
from examples import elastic_barrier
from tests.interop import store_calls, store_refusals
from tests.interop.store_proxy import recorded_requests

VIRTUAL = {"world": "virtual", "cluster": "ethernet-64"}
WORLDS = {"virtual": VIRTUAL, "sockets": {}, "torch": {"store": "torch"}}
REAL_TRIES = 4
IMPATIENT_CLIENT = "TCPStore(HOST, PORT, 9, True, 0.99"
BARRIER, BARRIER_RANKS = "examples.elastic_barrier:main", 8


def observe_real_store() -> dict[str, str]:
    """PyTorch's server looks up each client's name. If the resolver is slow, the client with the
    short timeout cannot even connect, which says nothing about the store, so all is done again.
    """
    for _ in range(REAL_TRIES):
        outcomes = _observe_new_server()
        (impatient,) = (text for call, text in outcomes.items() if IMPATIENT_CLIENT in call)
        if "DistNetworkError" not in impatient:
            break
    return outcomes


def _observe_new_server() -> dict[str, str]:
    server = dist.TCPStore("127.0.0.1", _free_port(), is_master=True, multi_tenant=True)
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(server.port))
    return store_calls.observe(dist.TCPStore("127.0.0.1", server.port))


def _free_port() -> int:
    """Servers of one process are shared by the port that was asked for, so that cannot be 0."""
    return dist.TCPStore("127.0.0.1", 0, is_master=True).port


def observe_program(options: dict[str, str]) -> dict[str, str]:
    result = run(spec(np=1, program="tests.interop.store_calls:main", **options))
    assert result.ok, result.error
    outcomes = Path(os.environ["OUTCOMES"])
    observed = json.loads(outcomes.read_text())
    outcomes.unlink()
    return observed


def refusal(name: str) -> dict[str, object]:
    os.environ["REFUSED"] = name
    result = run(spec(np=2, program="tests.interop.store_refusals:main", **VIRTUAL))
    expected, call = store_refusals.CALLS[name]
    return {
        "expected": expected,
        "line": call.__code__.co_firstlineno,
        "exit_code": result.exit_code,
        "error": msgspec.to_builtins(result.error),
    }


def _real_barrier(ports: SimpleQueue, rank: int) -> None:
    elastic_barrier.main(dist.TCPStore("127.0.0.1", ports.get()), rank, BARRIER_RANKS)


def barrier_requests(is_real: bool) -> list[str]:
    """Return the requests that reach a real server from real processes, or from emucoll's ranks."""
    fork = multiprocessing.get_context("fork")
    ports = fork.SimpleQueue()
    ranks = range(BARRIER_RANKS if is_real else 0)
    processes = [fork.Process(target=_real_barrier, args=(ports, rank)) for rank in ranks]
    # They are forked before the server has a thread. That one looks up each client's name, and a
    # process that is forked meanwhile waits for the resolver's lock for ever.
    for process in processes:
        process.start()
    server = dist.TCPStore("127.0.0.1", 0, is_master=True)
    with recorded_requests(server.port) as (port, requests):
        if is_real:
            for _ in processes:
                ports.put(port)
            for process in processes:
                process.join()
                assert process.exitcode == 0
        else:
            result = run(spec(np=BARRIER_RANKS, program=BARRIER, store=f"127.0.0.1:{port}"))
            assert result.ok, result.error
    return sorted(request.hex() for request in requests)


def barrier_counts(options: dict[str, str]) -> tuple[int | None, ...]:
    result = run(spec(np=BARRIER_RANKS, program=BARRIER, **options))
    assert result.ok, result.error
    return result.work.store.requests, result.work.ranks.requests, result.work.ranks.bytes


def rendezvous_calls() -> list[object]:
    result = run(spec(np=8, program="examples.torchrun_rendezvous:main", **VIRTUAL))
    assert result.ok, result.error
    return msgspec.to_builtins(result.program.calls)


def members_of_classes() -> list[dict[str, object]]:
    classes = (dist.Store, dist.TCPStore, dist.PrefixStore, dist.ProcessGroup)
    # An attempt to pickle leaves `__slotnames__` in a class.
    return [{**vars(cls), "__slotnames__": None} for cls in classes]


def sum_with_gloo() -> float:
    store = store_calls.OwnPrefixStore(0, dist.HashStore())
    dist.init_process_group("gloo", store=store, rank=0, world_size=1)
    tensor = torch.tensor([3.0])
    dist.all_reduce(tensor, group=dist.new_group([0]))
    dist.destroy_process_group()
    return tensor.item()


def main(result_file: str, *worlds: str) -> None:
    members = members_of_classes()
    result = {
        "real barrier": barrier_requests(is_real=True),
        "emulated barrier": barrier_requests(is_real=False) if "sockets" in worlds else None,
        "barrier": {world: barrier_counts(WORLDS[world]) for world in worlds if world != "torch"},
        "rendezvous": rendezvous_calls(),
        "real": observe_real_store(),
        "programs": {world: observe_program(WORLDS[world]) for world in worlds},
        "refusals": {name: refusal(name) for name in store_refusals.CALLS},
        "real afterwards": observe_real_store(),
        "classes are restored": members == members_of_classes(),
        "sum with gloo": sum_with_gloo(),
    }
    Path(result_file).write_text(json.dumps(result))


if __name__ == "__main__":
    main(*sys.argv[1:])
