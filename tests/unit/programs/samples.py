"""Programs for the tests beside this file. Most assert by themselves what a rank should see."""

import argparse
import contextlib
import datetime
import io
import json
import multiprocessing
import os
import pickle
import platform
import queue
import random
import signal
import socket
import subprocess
import sys
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from time import monotonic, sleep

GLOBAL_LOCK = threading.Lock()
PER_THREAD = threading.local()
NO_FUNCTION = []


def barrier(store, rank, world_size):
    if store.add("arrived", 1) == world_size:
        store.set("all", "1")
    store.wait(["all"])


def ends_with_set(store, rank, world_size):
    store.set(f"key {rank}", "value")


def threads(store, rank, world_size):
    """Also right as a plain call, with real threads."""
    jobs, done = queue.Queue(maxsize=1), []

    class Consumer(threading.Thread):
        def run(self):
            assert threading.current_thread() is self and self.ident == threading.get_ident()
            assert not hasattr(PER_THREAD, "rank")
            PER_THREAD.rank = None
            done.extend(iter(jobs.get, None))

    PER_THREAD.rank = rank
    consumer = Consumer()
    consumer.start()
    consumer.join(timeout=0.001)
    assert consumer.is_alive()
    for job in (1, 2, 3, None):
        jobs.put(job)
    consumer.join()
    assert done == [1, 2, 3] and not consumer.is_alive() and PER_THREAD.rank == rank
    assert threading.current_thread() is threading.main_thread()
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(abs, [-1, -2, -3])) == [1, 2, 3]
    rung = threading.Event()
    threading.Timer(0.001, rung.set).start()
    assert rung.wait(60)
    del PER_THREAD.rank


def global_lock_at_barrier(store, rank, world_size):
    with GLOBAL_LOCK:
        barrier(store, rank, world_size)


def heartbeat_outlives_main(store, rank, world_size):
    def beat():
        try:
            while True:
                store.add("beats", 1)
                time.sleep(0.01)
        finally:
            store.set("goodbye", "1")

    if rank == 0:
        threading.Thread(target=beat).start()
    while rank and store.add("beats", 0) < 5:
        time.sleep(0.01)


def sleeps_a_minute(store, rank, world_size, clock=monotonic):
    before = clock(), time.time(), time.perf_counter_ns(), datetime.datetime.now(datetime.UTC)
    sleep(60)
    assert round(clock() - before[0], 3) == round(time.time() - before[1], 3) == 60
    assert round((time.perf_counter_ns() - before[2]) / 1e9, 3) == 60
    assert time.clock_gettime(time.CLOCK_MONOTONIC) == clock()
    assert time.gmtime() == time.gmtime(time.time())
    now = datetime.datetime.now(datetime.UTC)
    assert round((now - before[3]).total_seconds(), 3) == 60
    assert pickle.loads(pickle.dumps(now)) == now
    time.sleep(random.random())


def identity(store, rank, world_size):
    os.environ["MINE"] = str(rank)
    if rank == 1:
        del os.environ["PATH"]
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    barrier(store, rank, world_size)
    names = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "MINE")
    variables = [int(dict(os.environ)[name]) for name in names]
    host = socket.gethostname()
    assert host == socket.getfqdn() == platform.node() == os.uname().nodename
    print(json.dumps([variables, host, socket.gethostbyname(host), os.getenv("PATH") is None]))


def computes(store, rank, world_size):
    began = time.thread_time()
    while time.thread_time() < began + 0.02:
        pass


def increments(store, rank, world_size):
    """Add 1 to a counter by compare-and-set. Ranks come 2 ms apart, and compute for 20 ms."""
    time.sleep(0.002 * rank)
    while True:
        old = store.compare_set("count", "", "0 -")
        computes(store, rank, world_size)
        new = f"{int(old.split()[0]) + 1} {rank}".encode()
        if store.compare_set("count", old, new) == new:
            return


def cpythons_lock_tests(store, rank, world_size):
    from test import lock_tests

    kinds = {
        lock_tests.LockTests: {"locktype": threading.Lock},
        lock_tests.RLockTests: {"locktype": threading.RLock},
        lock_tests.EventTests: {"eventtype": threading.Event},
        lock_tests.ConditionTests: {"condtype": threading.Condition},
        lock_tests.SemaphoreTests: {"semtype": threading.Semaphore},
        lock_tests.BarrierTests: {"barriertype": threading.Barrier},
    }
    suite = unittest.TestSuite()
    for base, types in kinds.items():
        case = type(base.__name__, (base,), {name: staticmethod(t) for name, t in types.items()})
        suite.addTests(unittest.defaultTestLoader.loadTestsFromTestCase(case))
    log = io.StringIO()
    result = unittest.TextTestRunner(log).run(suite)
    assert result.wasSuccessful() and result.testsRun > 60, log.getvalue()


def raises(store, rank, world_size):
    if rank == 2:
        raise KeyError("no such peer")
    barrier(store, rank, world_size)


class Unprintable(Exception):
    def __str__(self):
        return self.missing


def raises_unprintable(store, rank, world_size):
    raise Unprintable


class Abort(BaseException):
    pass


def aborts(store, rank, world_size):
    if rank == 2:
        raise Abort("no such peer")


def aborts_in_a_thread(store, rank, world_size):
    threading.Thread(target=aborts, args=(store, rank, world_size)).start()
    time.sleep(60)


def names_an_odd_file(store, rank, world_size):
    name = os.fsdecode(b"caf\xe9.bin")
    print("reading", name)
    raise RuntimeError(f"cannot read {name}")


def raises_in_a_thread(store, rank, world_size):
    threading.Thread(target=raises, args=(store, rank, world_size)).start()
    time.sleep(60)


def one_leaves_early(store, rank, world_size):
    store.set_timeout(datetime.timedelta(seconds=0.2))
    if rank == 1:
        threading.Event().wait()
    elif rank > 1:
        barrier(store, rank, world_size)


def waits_forever(store, rank, world_size):
    if rank:
        threading.Event().wait()


def exits_with_3(store, rank, world_size):
    if rank == 2:
        os._exit(3)


def exits_with_0(store, rank, world_size):
    sys.exit(0)


def forks(store, rank, world_size):
    with contextlib.suppress(Exception):
        os.fork()


def spins(store, rank, world_size):
    while rank == 2:
        pass


def blocks_in_c(store, rank, world_size):
    reader, writer = os.pipe()
    try:
        os.read(reader, rank == 2)
    finally:
        os.close(reader), os.close(writer)


def never_stops(store, rank, world_size):
    def stubborn():
        while True:
            with contextlib.suppress(BaseException):
                time.sleep(1)

    threading.Thread(target=stubborn).start()
    time.sleep(0.001)


def listens(store, rank, world_size):
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()


def chatters(store, rank, world_size):
    for line in range(100):
        print(line)


def retry(function, *arguments):
    return function(*arguments)


def calls_through_a_helper(store, rank, world_size):
    retry(store.add, "key", 1)


def behaves_like_a_script(store, rank, world_size):
    argparse.ArgumentParser().parse_args()
    sys.stdout.buffer.write(b"bytes\n")
    subprocess.run(["sh", "-c", "sleep 0.1; echo child"], timeout=30, check=True)


def starts_a_process(store, rank, world_size):
    multiprocessing.get_context("spawn").Process(target=print).start()


def interrupts_itself(store, rank, world_size):
    if rank == 2:
        raise KeyboardInterrupt


def takes_two(rank, world_size):
    pass


async def takes_three(store, rank, world_size):
    pass


def yields(store, rank, world_size):
    yield


class UsesStoreWhenFreed:
    def __init__(self, store):
        self.store, self.cycle = store, self

    def __del__(self) -> None:
        self.store.set("freed", "1")


def leave_a_finalizer(store, rank, world_size):
    if rank == 0:
        UsesStoreWhenFreed(store)
    else:
        time.sleep(1)
        # So many objects make emucoll collect the garbage, while rank 0 holds its store.
        kept = [[] for _ in range(400_000)]
        time.sleep(1)
        store.set("go", str(len(kept)))
    store.wait(["go"])


def exhaust_an_iterator(store, rank, world_size):
    store.add("count", 1)
    next(iter([]))
