"""Asyncio programs for the tests. Those in PORTABLE take one rank, use loopback alone, and also run
under plain `asyncio.run`, which shows that what they assert is what asyncio does.
"""

import asyncio
import contextlib
import contextvars
import errno
import hashlib
import os
import socket
import struct
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

PORT = 29417
HOST = "127.0.0.1"


async def serve(handler, **options):
    server = await asyncio.start_server(handler, HOST, 0, **options)
    return server, server.sockets[0].getsockname()[1]


async def connect(host, port):
    while True:
        try:
            return await asyncio.open_connection(host, port)
        except ConnectionRefusedError:
            await asyncio.sleep(0.01)


async def echo(reader, writer):
    while data := await reader.read(1 << 16):
        writer.write(data)
        await writer.drain()
    writer.close()


# -- what real asyncio does, too


async def half_close(rank, world_size):
    async def answer_after_eof(reader, writer):
        writer.write((await reader.read()).upper())
        writer.close()

    server, port = await serve(answer_after_eof)
    reader, writer = await asyncio.open_connection("localhost", port, family=socket.AF_INET)
    writer.writelines([b"one\n", bytearray(b"two\n"), memoryview(b"th")])
    assert writer.can_write_eof()
    writer.write_eof()
    with pytest.raises(RuntimeError):
        writer.write(b"more")
    assert await reader.readline() == b"ONE\n"
    assert await reader.readuntil(b"O") == b"TWO"
    with pytest.raises(asyncio.IncompleteReadError) as short:
        await reader.readexactly(4)
    assert short.value.partial == b"\nTH" and reader.at_eof()
    writer.close()
    await writer.wait_closed()
    server.close()


async def names(rank, world_size):
    seen = asyncio.Queue()
    server, port = await serve(lambda _reader, writer: seen.put_nowait(writer))
    _, near = await asyncio.open_connection(HOST, str(port))
    far = await seen.get()
    assert near.get_extra_info("peername") == far.get_extra_info("sockname") == (HOST, port)
    assert near.get_extra_info("sockname") == far.get_extra_info("peername") != (HOST, port)
    assert near.get_extra_info("sslcontext") is None and near.get_extra_info("x", 7) == 7
    sock = near.get_extra_info("socket")
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
    assert (sock.family, sock.getpeername()) == (socket.AF_INET, (HOST, port))
    found = await asyncio.get_running_loop().getaddrinfo(HOST, port, type=socket.SOCK_STREAM)
    assert found == [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (HOST, port))]
    with pytest.raises(TypeError):
        near.write("text")
    for closable in (near, far, server):
        closable.close()


async def life_of_a_server(rank, world_size):
    server, port = await serve(echo, start_serving=False)
    with pytest.raises(ConnectionRefusedError) as refused:
        await asyncio.open_connection(HOST, port)
    assert str(refused.value) == f"[Errno 111] Connect call failed ('127.0.0.1', {port})"
    serving = asyncio.create_task(server.serve_forever())
    reader, writer = await connect(HOST, port)
    with pytest.raises(OSError, match="address already in use") as taken:
        await asyncio.start_server(echo, HOST, port)
    assert taken.value.errno == errno.EADDRINUSE
    writer.write_eof()
    assert await reader.read() == b"" and server.is_serving()
    writer.close()
    serving.cancel()
    await asyncio.wait([serving])
    assert not server.is_serving() and not server.sockets
    async with await asyncio.start_server(echo, HOST, port) as again:
        assert isinstance(again, asyncio.Server)


async def flow_control(rank, world_size):
    chunk, may_read = os.urandom(1 << 20), asyncio.Event()

    async def digest_later(reader, writer):
        await may_read.wait()
        writer.write(hashlib.md5(await reader.read()).digest())
        writer.close()

    server, port = await serve(digest_later)
    reader, writer = await asyncio.open_connection(HOST, port)
    sent = hashlib.md5()
    with pytest.raises(TimeoutError):  # noqa: PT012
        for _ in range(64):
            writer.write(chunk)
            sent.update(chunk)
            await asyncio.wait_for(writer.drain(), 0.2)
    assert writer.transport.get_write_buffer_size() > 0
    writer.write_eof()  # this comes after what is buffered
    may_read.set()
    await writer.drain()
    assert await reader.read() == sent.digest()
    writer.close()
    server.close()


async def close_sends_what_is_buffered(rank, world_size):
    def send_much(_reader, writer):
        writer.write(bytes(9 << 20))
        writer.close()

    server, port = await serve(send_much)
    reader, writer = await asyncio.open_connection(HOST, port)
    assert len(await reader.read()) == 9 << 20
    writer.close()
    server.close()


async def resets(rank, world_size):
    async def hang_up(reader, writer):
        if await reader.readexactly(1) == b"r":
            linger = struct.pack("ii", 1, 0)
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
        writer.transport.abort()

    server, port = await serve(hang_up)
    reader, writer = await asyncio.open_connection(HOST, port)
    writer.write(b"r")
    with pytest.raises(ConnectionResetError):
        await reader.read()
    assert writer.is_closing()
    reader, writer = await asyncio.open_connection(HOST, port)
    writer.write(b"c")
    assert await reader.read() == b""
    with pytest.raises((BrokenPipeError, ConnectionResetError)):  # noqa: PT012
        while True:
            writer.write(b"to nobody")
            await writer.drain()
            await asyncio.sleep(0.001)
    server.close()


async def protocols(rank, world_size):
    loop, events = asyncio.get_running_loop(), []
    lost = loop.create_future()

    class Server(asyncio.BufferedProtocol):
        def connection_made(self, transport):
            self.transport, self.buffer = transport, bytearray(2)

        def get_buffer(self, _hint):
            return self.buffer

        def buffer_updated(self, count):
            self.transport.write(bytes(self.buffer[:count]))

    class Client(asyncio.Protocol):
        def connection_made(self, transport):
            events.append("made")
            transport.write(b"hello")
            transport.write_eof()

        def data_received(self, data):
            events.extend(data)

        def eof_received(self):
            events.append("eof")

        def connection_lost(self, error):
            lost.set_result(error)

    server = await loop.create_server(Server, HOST, 0)
    await loop.create_connection(Client, *server.sockets[0].getsockname())
    assert await lost is None and events == ["made", *b"hello", "eof"]
    server.close()


async def tasks_and_time(rank, world_size):
    loop, variable, order = asyncio.get_running_loop(), contextvars.ContextVar("v"), []
    assert asyncio.all_tasks() == {asyncio.current_task()} and asyncio.get_event_loop() is loop
    variable.set(rank)

    async def count():
        try:
            yield 1
        finally:
            order.append("generator")

    async def fail():
        raise KeyError(variable.get())

    began = loop.time()
    failing = asyncio.create_task(fail())
    loop.call_later(0.002, order.append, "timer")
    time.sleep(0.005)  # this keeps the loop from running
    assert not order and not failing.done() and loop.time() - began > 0.0049
    while not order:
        await asyncio.sleep(0)
    with pytest.raises(KeyError, match=str(rank)):
        await failing
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.01), asyncio.TaskGroup() as group:
            group.create_task(asyncio.sleep(3600))
    async for _ in count():
        break
    assert await asyncio.to_thread(lambda: time.sleep(0.01) or variable.get()) == rank
    with ThreadPoolExecutor(2) as pool:
        assert await loop.run_in_executor(pool, sum, (1, 2)) == 3
    assert order == ["timer", "generator"]
    loop.add_signal_handler(10, print)
    assert loop.remove_signal_handler(10) and not loop.remove_signal_handler(10)


PORTABLE = (
    *(half_close, names, life_of_a_server, flow_control, close_sends_what_is_buffered),
    *(resets, protocols, tasks_and_time),
)


async def all_portable(rank, world_size):
    for program in reversed(PORTABLE):
        await program(rank, world_size)


# -- several ranks


async def late_echo(rank, world_size):
    """Rank 0 opens its server late and returns at once."""
    if rank == 0:
        await asyncio.sleep(0.05)
        await asyncio.start_server(echo, HOST, int(os.environ.get("SAMPLE_PORT", PORT)))
        return
    reader, writer = await connect("localhost", int(os.environ.get("SAMPLE_PORT", PORT)))
    writer.write(b"12345\n")
    assert await asyncio.wait_for(reader.readline(), 60) == b"12345\n"


async def a_port_on_each_host(rank, world_size):
    """The first rank of each host tells callers its name and their address."""

    def introduce(_reader, writer):
        writer.write(f"{socket.gethostname()} {writer.get_extra_info('peername')[0]}".encode())
        writer.close()

    async def ask(host):
        reader, _writer = await connect(host, PORT)
        return (await reader.read()).decode().split()

    name, master = socket.gethostname(), os.environ["MASTER_ADDR"]
    if os.environ["LOCAL_RANK"] == "0":
        await asyncio.start_server(introduce, port=PORT)
    assert await ask("localhost") == [name, HOST]
    assert await ask(socket.gethostbyname(master)) == [master, socket.gethostbyname(name)]
    for host in (name, HOST, "0.0.0.0", master):
        with pytest.raises(OSError, match="while attempting to bind") as error:
            await asyncio.start_server(introduce, host, PORT)
        is_foreign = host == master != name
        assert error.value.errno == (errno.EADDRNOTAVAIL if is_foreign else errno.EADDRINUSE)


def asyncio_in_a_store_program(store, rank, world_size):
    async def exchange():
        server, port = await serve(echo)
        store.set(f"port{rank}", str(port))
        reader, writer = await connect(HOST, int(store.get(f"port{(rank + 1) % world_size}")))
        writer.write(b"x")
        data = await reader.read(1)
        writer.close()
        await asyncio.to_thread(store.barrier, "done", world_size)
        server.close()
        return data

    assert asyncio.get_event_loop().run_until_complete(asyncio.sleep(0.01, "first")) == "first"
    assert asyncio.run(exchange()) == b"x"


async def short_backlog(rank, world_size):
    _, port = await serve(echo, backlog=4)
    await asyncio.gather(*(connect(HOST, port) for _ in range(8)))


async def server_exits(rank, world_size):
    if rank == 0:
        connected = asyncio.Queue()
        await asyncio.start_server(lambda *stream: connected.put_nowait(stream), HOST, PORT)
        _stream = await connected.get()
        sys.exit()
    reader, _writer = await connect(HOST, PORT)
    assert await reader.read() == b""


async def holds_many(rank, world_size):
    _, port = await serve(echo)
    return [await connect(HOST, port) for _ in range(10_000)]


async def computes(rank, world_size):
    """Rank 0 answers after 20 ms of CPU, and rank 1 has sent its question at once."""

    async def answer(reader, writer):
        await reader.readline()
        end_s = time.thread_time() + 0.02
        while time.thread_time() < end_s:
            pass
        writer.write(b"\n")

    if rank == 0:
        await asyncio.start_server(answer, HOST, PORT)
    else:
        reader, writer = await connect(HOST, PORT)
        writer.write(b"\n")
        assert await reader.readline() == b"\n"


async def leaves_tasks(rank, world_size):
    async def stubborn():
        while True:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(1)

    async def tidy():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(1)

    asyncio.get_running_loop().held = [asyncio.create_task(task()) for task in (stubborn, tidy)]


async def outlives_a_crash(rank, world_size):
    """Rank 0 crashes after 1.5 s."""
    ticks = []

    async def tick(_reader, writer):
        while True:
            writer.write(b"t")
            await asyncio.sleep(1)

    if rank == 0:
        await asyncio.start_server(tick, HOST, PORT)
        return
    reader, _writer = await connect(HOST, PORT)
    # Linux resets the connection of a killed process only if that has left data unread.
    with pytest.raises(asyncio.IncompleteReadError):  # noqa: PT012
        while True:
            ticks.append(await reader.readexactly(1))
    assert len(ticks) == 2
    await asyncio.sleep(5)
    await asyncio.start_server(echo, HOST, PORT)


# -- mistakes


async def hangs(rank, world_size):
    if rank == 0:
        await asyncio.start_server(echo, HOST, PORT)
        await asyncio.Event().wait()
    reader, _writer = await connect(HOST, PORT)
    await asyncio.gather(wait_for_line(reader))


async def wait_for_line(reader):
    await reader.readline()


async def raise_in_rank_2(rank):
    if rank == 2:
        raise KeyError("planted")


async def raises_in_main(rank, world_size):
    await raise_in_rank_2(rank)


async def raises_in_handler(rank, world_size):
    _, port = await serve(lambda _reader, _writer: raise_in_rank_2(rank))
    _reader, _writer = await connect(HOST, port)
    await asyncio.sleep(1)


async def raises_in_awaited_by_nobody(rank, world_size):
    task = asyncio.create_task(raise_in_rank_2(rank))
    await asyncio.Event().wait()
    await task


async def raises_in_kept_task(rank, world_size):
    asyncio.get_running_loop().kept = asyncio.create_task(raise_in_rank_2(rank))
    await asyncio.sleep(0.01)


async def raises_in_callback(rank, world_size):
    if rank == 2:
        asyncio.get_running_loop().call_later(0.01, raise_in_rank_2(rank).send, None)
    await asyncio.sleep(1)


async def forgets_await(rank, world_size):
    _, writer = await connect(HOST, (await serve(echo))[1])
    writer.drain()
    await asyncio.sleep(1)


async def exits_in_task(rank, world_size):
    async def leave():
        sys.exit(3 if rank == 2 else 0)

    await asyncio.gather(leave(), asyncio.sleep(60))


async def is_cancelled(rank, world_size):
    asyncio.current_task().cancel()
    await asyncio.sleep(1)


async def spins(rank, world_size):
    await asyncio.sleep(0.01)
    while rank == 2:
        pass


REFUSED = {
    "the address 'elsewhere.invalid'": lambda _: asyncio.open_connection("elsewhere.invalid", 80),
    "the address 'host-00099'": lambda loop: loop.getaddrinfo("host-00099", 80),
    "the address '127.0.0.2'": lambda _: asyncio.start_server(echo, "127.0.0.2", 0),
    "with `ssl=`": lambda _: asyncio.open_connection(HOST, PORT, ssl=True),
    "with `sock=`": lambda _: asyncio.start_server(echo, sock=object()),
    "create_datagram_endpoint": lambda loop: loop.create_datagram_endpoint(object),
    "create_unix_server": lambda _: asyncio.start_unix_server(echo, "unused"),
    "subprocess_exec": lambda _: asyncio.create_subprocess_exec("true"),
    "sock_connect": lambda loop: loop.sock_connect(None, (HOST, PORT)),
}


async def is_refused(rank, world_size):
    async def call():
        await REFUSED[os.environ["SAMPLE_CALL"]](asyncio.get_running_loop())

    await asyncio.gather(call(), return_exceptions=True)
