"""Programs that save files and handle signals. Those without a store also run as real processes."""

import asyncio
import atexit
import fcntl
import json
import os
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import timedelta
from pathlib import Path


def keep_files(_returned: object) -> None:
    """An invariant that copies the files as the ranks have left them."""
    files = {path.name: path.read_text() for path in Path().iterdir()}
    Path("../direct/left").write_text(json.dumps(files))


def note(text: str) -> None:
    with open("notes", "a") as file:
        file.write(f"{text} ")


def wait_for_signal(wait) -> None:
    print("ready", flush=True)
    try:
        wait()
    finally:
        note("finally")


def no_handler() -> None:
    with open("buffered", "w") as file:
        file.write("flushed")
        file.flush()
        file.write(" and lost")
        wait_for_signal(lambda: time.sleep(600))


def exits_in_handler() -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    atexit.register(note, "at-exit")
    wait_for_signal(lambda: time.sleep(600))


def has_a_thread_pool() -> None:
    pool = ThreadPoolExecutor(2)
    atexit.register(note, "at-exit")
    atexit.register(pool.shutdown)
    atexit.unregister(atexit.register(lambda: note("unregistered")))
    pool.submit(int).result()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    wait_for_signal(lambda: time.sleep(600))


def releases_at_exit(store, rank, world_size) -> None:
    if rank == 0:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        atexit.register(store.set, "released", "1")
        time.sleep(600)
    store.wait(["released"])


async def keeps_alive(rank, world_size) -> None:
    if rank == 1:
        await asyncio.sleep(1)
        _, writer = await asyncio.open_connection(os.environ["MASTER_ADDR"], 5000)
        await asyncio.sleep(600)
        writer.close()
        return
    accepted = asyncio.Queue()
    server = await asyncio.start_server(lambda *ends: accepted.put_nowait(ends), "0.0.0.0", 5000)
    server.sockets[0].setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    reader, writer = await accepted.get()
    for option, value in (socket.TCP_KEEPIDLE, 5), (socket.TCP_KEEPINTVL, 2):
        writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, option, value)
    if "WRITES_AFTER_S" in os.environ:
        await asyncio.sleep(float(os.environ["WRITES_AFTER_S"]))
        writer.write(b"ping")
    with suppress(TimeoutError):  # Python's class for ETIMEDOUT
        await reader.read()


def sets_an_event() -> None:
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=stop.set).start())
    wait_for_signal(stop.wait)
    threading.Timer(0.01, note, ["thread"]).start()


def passes_it_on() -> None:
    def handle(number: int, _frame: object) -> None:
        note("handler")
        signal.signal(number, signal.SIG_DFL)
        os.kill(os.getpid(), number)

    signal.signal(signal.SIGTERM, handle)
    wait_for_signal(lambda: time.sleep(600))


def cancels_its_task() -> None:
    async def serve() -> None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
        try:
            print("ready", flush=True)
            await asyncio.sleep(600)
        finally:
            note("cancelled")

    asyncio.run(serve())


def ends_somehow(store, rank, world_size) -> None:
    if rank == 0:
        globals()[os.environ["ENDING"]]()


def waits_in_the_store(store, rank, world_size) -> None:
    signal.signal(signal.SIGTERM, lambda *_: store.set("go", "1"))
    if rank == 0:
        store.wait(["go"])


def has_a_broken_handler(store, rank, world_size) -> None:
    signal.signal(signal.SIGTERM, lambda: None)
    time.sleep(5)


def blocks_the_signal(store, rank, world_size) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    time.sleep(5 - 5 * rank)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    time.sleep(5 - 5 * rank)


def rotates(store, rank, world_size) -> None:
    if rank == 0:
        os.rename("model", "model.old")
        shutil.copyfile("model.old", "model")
        os.remove("model.old")
        with closing(sqlite3.connect("db")) as database:
            database.execute("create table t (x)")
        os.remove("db")


class Scratch:
    def __init__(self) -> None:
        self.cycle = self

    def __del__(self) -> None:
        os.remove("model")


def uses_kept_functions(store, rank, world_size) -> None:
    import numpy as np  # the real processes do without it

    if rank == 0:
        tempfile.NamedTemporaryFile(dir=".").close()
        np.savetxt("model", [5], fmt="%d")
        Scratch()


def counts_under_a_lock(store, rank, world_size) -> None:
    with open("lock", "w") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        count = Path("model").read_text()
        time.sleep(1)
        Path("model").write_text(count + "+")


def adds_again(store, rank, world_size) -> None:
    try:
        count = store.add(str(rank), 1)
    except RuntimeError:
        count = store.clone().add(str(rank), 1)
    assert count == 1, "counted twice"


def reads_until_closed(store, rank, world_size) -> None:
    if rank == 0:
        with socket.create_server(("127.0.0.1", 0)) as server:
            store.set("port", str(server.getsockname()[1]))
            with server.accept()[0] as peer, peer.makefile():
                time.sleep(100)
    else:
        with socket.create_connection(("127.0.0.1", int(store.get("port")))) as peer:
            assert peer.recv(1) == b""


async def expects_a_farewell(rank, world_size) -> None:
    """The server copes with a closed connection, and with a client that never comes."""
    if rank == 0:
        clients = asyncio.Queue()
        await asyncio.start_server(lambda *ends: clients.put_nowait(ends), port=7000)
        with suppress(OSError):
            reader, _writer = await asyncio.wait_for(clients.get(), 5)
            await reader.readline()
        return
    await asyncio.sleep(1)
    with suppress(OSError):
        _, writer = await asyncio.open_connection(os.environ["MASTER_ADDR"], 7000)
        await asyncio.sleep(1)
        writer.write(b"bye\n")


def trusts_a_sleep(store, rank, world_size) -> None:
    store.set(str(rank), "1")
    time.sleep(100)
    assert store.check(["0", "1"])


def gives_up(store, rank, world_size) -> None:
    store.barrier("all", world_size, timedelta(seconds=100))


def has_untested_code(store, rank, world_size) -> None:
    signal.signal(signal.SIGUSR1, print)
    try:
        subprocess.run(["true"], check=True)
    except FileNotFoundError:
        return
    try:
        int("no number")
    except ValueError:
        return
