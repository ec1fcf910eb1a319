"""Programs that meet crashes, restarts and pauses."""

import asyncio
import os
import socket
import threading
import time
from contextlib import suppress
from datetime import timedelta
from itertools import pairwise
from pathlib import Path


def restarts() -> int:
    return int(os.environ["TORCHELASTIC_RESTART_COUNT"])


def leaves_traces(store, rank, world_size):
    """Every rank writes a file from each kind of cleanup."""

    def note(name):
        Path(os.environ["TRACES"], f"{name}-{rank}").touch()

    def sleep_in(name):
        try:
            time.sleep(10)
        finally:
            note(name)

    thread = threading.Thread(target=sleep_in, args=("thread",))
    thread.start()
    sleep_in("main")
    thread.join()


def reports_its_process(store, rank, world_size):
    inherited = os.environ.get("SET_BY_RANK")
    os.environ["SET_BY_RANK"] = "1"
    store.append(f"pids/{rank}", f"{os.getpid()} ")
    time.sleep(10)
    assert inherited is None
    assert len(set(store.get(f"pids/{rank}").split())) == restarts() + 1
    return restarts()


def only_rank_1_was_restarted_twice(restart_counts):
    assert restart_counts == {0: 0, 1: 2, 2: 0}


def ticks(store, rank, world_size):
    """Return the longest gap between the ticks of a second thread."""
    times = []

    def tick():
        for _ in range(10):
            times.append(time.monotonic())
            time.sleep(1)

    thread = threading.Thread(target=tick)
    thread.start()
    time.sleep(2.5)
    store.set("key", "1")
    thread.join()
    return round(max(later - earlier for earlier, later in pairwise(times)))


def only_rank_1_has_a_gap(gaps):
    return gaps[1] > 5 and gaps[0] == gaps[2] == 1


def gets_a_late_key(store, rank, world_size):
    if rank == 0:
        time.sleep(5)
        store.set("late", "1")
    else:
        store.set_timeout(timedelta(seconds=3 if rank == 1 else 30))
        assert store.get("late") == b"1"


def counts_three_times(store, rank, world_size):
    for _ in range(3):
        store.add(f"count/{rank}", 1)
    time.sleep(1)
    return store.add("count/1", 0)


def rank_1_counted_twice(counts):
    assert counts == {0: 2, 2: 2}


def polls_for_all(store, rank, world_size):
    time.sleep(rank)
    store.set(f"here/{rank}", "1")
    while not store.check([f"here/{peer}" for peer in range(world_size)]):
        time.sleep(0.25)


def reconnects(store, rank, world_size):
    store.set(f"key/{rank}", "1")
    time.sleep(10)
    try:
        store.check([f"key/{rank}"])
    except RuntimeError as error:
        return type(error).__name__, store.clone().check([f"key/{rank}"])
    return None


def all_lost_their_keys(results):
    assert set(results.values()) == {("DistNetworkError", False)}


def times_a_call(store, rank, world_size):
    time.sleep(2)
    began_s = time.monotonic()
    store.clone().add("key", 1)
    return round(time.monotonic() - began_s)


def all_waited_29_s(seconds):
    assert set(seconds.values()) == {29}


async def serves(rank, world_size):
    """Rank 0 tells its clients how often it was restarted. They listen until it has gone."""
    if rank == 0:

        async def greet(reader, writer):
            writer.write(b"%d" % restarts())
            if restarts():
                writer.close()
            await reader.read()

        await asyncio.start_server(greet, "0.0.0.0", 7000)
        return socket.gethostname()
    heard = b""
    while not heard.endswith(b"1"):
        with suppress(ConnectionRefusedError):
            reader, writer = await asyncio.open_connection(os.environ["MASTER_ADDR"], 7000)
            heard += await reader.read()
            writer.close()
        await asyncio.sleep(1)
    return heard


def clients_heard_both_servers(results):
    assert results[1] == results[2] == b"01"


def needs_rank_1(results):
    return results[1] is None


def returns_a_message(results):
    return "two leaders"


def raises_its_own_error(results):
    raise ValueError("two leaders")


def barrier_by_counter(store, rank, world_size):
    """A rank that is restarted after its `add` counts twice."""
    time.sleep(10 * rank)
    store.set(f"ready/{rank}", "1")
    store.add("arrived", 1)
    while store.add("arrived", 0) < world_size:
        time.sleep(1)
    assert store.check([f"ready/{peer}" for peer in range(world_size)]), "left too early"


def fails_at_once(store, rank, world_size):
    assert store.add("count", 1) == 1


def never_ends(store, rank, world_size):
    while not store.check(["nothing"]):
        time.sleep(10)


def flips_coins(store, rank, world_size):
    for coin in os.urandom(40):
        if coin % 2:
            store.add("heads", 1)


def iterates_over_a_set(store, rank, world_size):
    for name in {f"name {number}" for number in range(40)}:
        if name < "name 3":
            store.set(name, "1")
        else:
            store.add(name, 1)


def spins_for_all(store, rank, world_size):
    store.set(f"here/{rank}", "1")
    while not store.check(["here/0", "here/1"]):
        pass


def recovers_after_a_slow_start(store, rank, world_size):
    if not restarts():
        if rank == 0:
            time.sleep(0.01 * world_size)
        store.barrier("started", world_size, timedelta(hours=1))
        store.wait(["restarted"])
    store.set("restarted", "1")
    store.set(f"address/{rank}", "here")
    if rank == 0:
        for peer in range(world_size):
            store.get(f"address/{peer}")
