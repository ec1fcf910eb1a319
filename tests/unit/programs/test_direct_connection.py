"""Direct connections to the store give the same results as ordinary ones, on random programs."""

import asyncio
import random
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any

import msgspec
import pytest

from emucoll.api import spec
from emucoll.harness.runtime.simulation.run import prepare, run_on_cluster
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.spec.profiles.jitter import Jitter
from emucoll.programs.process import Shared
from emucoll.sim.store_link import StoreLink
from emucoll.wire import tcpstore
from emucoll.wire.tcpstore import Op, Request, RequestParser
from tests.among_ranks import shared
from tests.in_this_process import run_here

KEYS = ("a", "b", "c", "long" * 30, "never")
COUNTERS = ("count", "other count")
TIMEOUTS_S = (0.0, 0.001, 0.002, 0.01)
PAUSES_S = (0.0, 55e-6, 400e-6, 890e-6, 950e-6, 0.003)
"""With some of these pauses, the answer to a wait is under way when its timeout expires."""
OBSERVED = shared("observed calls", list[object]())
"""What the calls of all ranks have returned or raised, in the order in which they did."""


def random_value(rng: random.Random) -> bytes:
    # The longer values need several reads, and the longest does not fit into the window.
    [size] = rng.choices((0, 3, 200, 5000, 300_000, 5_000_000), weights=(5, 50, 20, 20, 2, 0.1))
    return rng.randbytes(1) * size


def random_call(store: Any, rng: random.Random, world_size: int) -> tuple[Callable[..., Any], Any]:
    key, written, counter = rng.choice(KEYS), rng.choice(KEYS[:-1]), rng.choice(COUNTERS)
    timeout = timedelta(seconds=rng.choice(TIMEOUTS_S))
    calls = [
        (20, store.set, (written, random_value(rng))),
        (20, store.get, (key,)),
        (10, store.add, (counter, rng.randrange(3))),
        (10, store.wait, ([key], timeout)),
        (10, store.delete_key, (key,)),
        (10, time.sleep, (rng.choice(PAUSES_S),)),
        (5, set_and_pause, (store, written, rng.uniform(0.0, 0.002))),
        (5, store.check, ([key],)),
        (5, store.compare_set, (written, b"", b"first")),
        (3, store.barrier, (f"barrier {rng.randrange(4)}", world_size, timeout)),
        (3, store.set_timeout, (timeout,)),
        # Only an ordinary connection makes these requests.
        (3, store.multi_get, (rng.sample(KEYS, 2),)),
        (3, store.multi_set, (KEYS[:2], ["1", "2"])),
        (2, store.append, (written, b"more")),
        (2, store.queue_push, ("queue", b"item")),
        (2, store.queue_pop, ("queue",)),
        (2, store.num_keys, ()),
        # The store closes the connection if the value is no number, or the key is too long.
        (0.5, store.add, (written, 1)),
        (0.5, store.barrier, (written, 1)),
        (0.3, store.get, ("k" * 9000,)),
    ]
    [(_, function, arguments)] = rng.choices(calls, weights=[weight for weight, _, _ in calls])
    return function, arguments


def make_calls(store: Any, name: str, seed: float, world_size: int) -> None:
    rng = random.Random(seed)
    store.set_timeout(timedelta(seconds=0.002))
    for _ in range(rng.randrange(40)):
        function, arguments = random_call(store, rng, world_size)
        try:
            outcome = function(*arguments)
        except RuntimeError as error:
            outcome = repr(error)
        OBSERVED.append((name, function.__name__, hash(repr(outcome)), time.monotonic()))


async def make_calls_in_a_loop(*arguments: Any) -> None:
    await asyncio.sleep(0.001)
    make_calls(*arguments)


def set_and_pause(store: Any, key: str, pause_s: float) -> None:
    """With a small window, a part of the value is still queued at the next call."""
    store.set(key, bytes(5000))
    time.sleep(pause_s)


def outlive_the_rank(store: Any) -> None:
    store.set_timeout(timedelta(seconds=100))
    try:
        for _ in range(300):
            store.check(["never"])
        store.get("never")
    finally:
        store.set("too late", "the run is over")


def random_program(store: Any, rank: int, world_size: int) -> None:
    # The module `random` is seeded by the run.
    rng = random.Random(random.random())
    threads = []
    for number in range(rng.choice((0, 0, 1, 2))):
        own_store = store.clone() if rng.random() < 0.5 else store
        arguments = own_store, f"{rank}.{number}", rng.random(), world_size
        threads.append(threading.Thread(target=make_calls, args=arguments))
        threads[-1].start()
    if rng.random() < 0.1:
        threading.Thread(target=outlive_the_rank, args=(store.clone(),), daemon=True).start()
    if rng.random() < 0.1:
        asyncio.run(make_calls_in_a_loop(store, str(rank), rng.random(), world_size))
    make_calls(store, str(rank), rng.random(), world_size)
    for thread in threads:
        thread.join()
    ending = rng.random()
    if ending < 0.02:
        raise ValueError("a rank fails")
    if ending < 0.04:
        store.wait(["never"], timedelta(seconds=-1))


def simulate(seed: int) -> tuple[dict[str, Any], list[object]]:
    """Return the result of a seed's program without what was measured, and what its calls saw."""
    rng = random.Random(seed)
    resolved, setting = prepare(
        spec(
            np=rng.choice((1, 2, 5, 12)),
            world="virtual",
            cluster="ethernet-64",
            program=f"{__name__}:random_program",
            seed=seed,
            charge_cpu=seed % 3 == 0,
        )
    )
    if rng.random() < 0.2:
        setting = replace(setting, jitter=Jitter(mean_s=30e-6))
    if rng.random() < 0.3:
        setting = replace(setting, costs=replace(setting.costs, window_bytes=4096))
    if rng.random() < 0.5:  # so that timeouts expire at every stage of a request and its reply
        latency_s, send_s, recv_s = (rng.choice((50e-6, 250e-6, 400e-6)) for _ in range(3))
        slow_costs = replace(setting.costs, latency_s=latency_s, send_s=send_s, recv_s=recv_s)
        setting = replace(setting, costs=slow_costs)
    if rng.random() < 0.2:
        setting = replace(setting, sharing=(range(resolved.spec.nranks),))
    OBSERVED.clear()
    result = msgspec.to_builtins(run_on_cluster(resolved, setting))
    events = result["simulation"]["events"]
    for measured in ("simulation", "environment", "id", "created"):
        result.pop(measured, None)
    return result | {"events": events}, list(OBSERVED)


def compare(seeds: range, monkeypatch: pytest.MonkeyPatch) -> None:
    # With the same CPU time in every turn, even --charge-cpu repeats exactly.
    monkeypatch.setattr(Shared, "turn_cpu_s", lambda _: 7e-6)
    seen = Counter[str]()
    send = StoreLink.send

    def counting_send(link: StoreLink, client: Any, request: Request) -> int:
        size = send(link, client, request)
        seen["direct" if size else "as bytes"] += 1
        return size

    monkeypatch.setattr(StoreLink, "send", counting_send)
    for seed in seeds:
        direct = simulate(seed)
        with monkeypatch.context() as ordinary:
            ordinary.setattr(VirtualRun, "_allows_direct_connections", lambda _: False)
            before = seen.copy()
            assert simulate(seed) == direct, f"seed {seed}"
            assert seen == before
        error = direct[0]["error"]
        seen["finished" if error is None else "failed"] += 1
    assert seen["direct"] > seen["as bytes"] > 0 and seen["finished"] > seen["failed"] > 0, seen


@pytest.mark.full
@pytest.mark.timeout(600)  # a hundred runs, beside the heavy tests of `make test-all`
def test_random_programs_have_the_same_results(monkeypatch: pytest.MonkeyPatch) -> None:
    """This is the first sample of the study `direct-connection`."""
    compare(range(50), monkeypatch)


def get_with_ever_longer_timeouts(store: Any, rank: int, world_size: int) -> None:
    store.set("key", "value")
    for microseconds in range(100, 3000, 20):
        store.set_timeout(timedelta(microseconds=microseconds))
        with suppress(RuntimeError):
            store.get("key")
        store.set_timeout(timedelta(seconds=1))
        assert store.get("key") == b"value"


def test_a_timeout_during_the_read_of_its_answer_leaves_the_connection_usable() -> None:
    """The ranks share a CPU, so a read that is left over ends during a later call."""
    program = f"{__name__}:get_with_ever_longer_timeouts"
    resolved, setting = prepare(spec(np=3, world="virtual", cluster="ethernet-64", program=program))
    costs = replace(setting.costs, recv_s=400e-6)
    result = run_on_cluster(resolved, replace(setting, costs=costs, sharing=(range(3),)))
    assert result.ok, result.error


@pytest.mark.parametrize(
    "request_",
    [
        Request(Op.SET, (b"key",), (b"value",)),
        Request(Op.COMPARE_SET, (b"key",), (b"old", b"new")),
        Request(Op.ADD, (b"key",), number=-3),
        Request(Op.BARRIER, (b"key",), number=8),
        Request(Op.WAIT, (b"one", b"two")),
        Request(Op.MULTI_SET, (b"one", b"two"), (b"1", b"2")),
        Request(Op.QUEUE_POP, (b"key",)),
        Request(Op.LIST_KEYS),
    ],
)
def test_the_server_parses_an_encoded_request_as_the_same(request_: Request) -> None:
    data = tcpstore.validate() + tcpstore.encode(request_)
    assert RequestParser().feed(data)[1:] == [request_]


def fetch_long_values(store: Any, rank: int, world_size: int) -> None:
    if rank == 0:
        store.set("one read", bytes(70_000))
        store.set("several reads", bytes(400_000))
    else:
        OBSERVED.extend([store.get("one read"), store.get("several reads")])


def test_ranks_share_the_memory_of_a_long_value() -> None:
    OBSERVED.clear()
    options = {"world": "virtual", "cluster": "ethernet-64"}
    assert run_here(spec(np=9, program=f"{__name__}:fetch_long_values", **options)).ok
    assert Counter(OBSERVED) == {bytes(70_000): 8, bytes(400_000): 8}
    assert len(set(map(id, OBSERVED))) == 2
