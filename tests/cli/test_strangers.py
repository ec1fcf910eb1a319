"""Scanners at every listener of a run: whoever does not belong is dropped, and the run goes on."""

import secrets
import signal
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
import zmq

from emucoll.harness.runtime.rpc import messages as m
from emucoll.wire.tcpstore import ping, validate
from tests.cli.command import Commands, Running, listeners, send, sockets

TWO = ("--workers", 2, "--deadline", "60s", "--json")
STAGGER = ("--uid-stagger-threshold", 1, "--uid-stagger-rate", 20)
"""Rank r checks in after r / 20 s, its listeners are open by then."""
HTTP = b"GET /metrics HTTP/1.0\r\n\r\n"
HALF = secrets.token_bytes(6)
"""Half of NCCL's hello, more than a store's first word; then silence."""


class Scanner:
    """Visits listeners, each once, in one manner."""

    def __init__(self, manner: str) -> None:
        self._manner = manner
        self._callers = ExitStack()
        self.visited: dict[tuple[str, int], str] = {}

    def visit(self, running: Running, enough: dict[str, int]) -> None:
        """All listeners of these processes, until each has had enough visits."""
        pids = {"controller": running.process.pid} | running.pids()
        for name, count in enough.items():
            running.until(lambda name=name, count=count: self._visit(name, pids[name]) >= count)

    def _visit(self, name: str, pid: int) -> int:
        for address in listeners(pid) - self.visited.keys():
            try:
                self._knock(address)
            except ConnectionRefusedError:  # a rank that needs it no more has closed it
                assert address not in listeners(pid)
            else:
                self.visited[address] = name
        return list(self.visited.values()).count(name)

    def _knock(self, address: tuple[str, int]) -> None:
        caller = self._callers.enter_context(socket.create_connection(address, timeout=30))
        with suppress(ConnectionError):  # dropped already
            caller.sendall({"close": b"", "rubbish": HTTP, "silence": HALF}[self._manner])
        if self._manner != "silence":
            caller.close()

    def leave(self) -> None:
        """Close what was left open."""
        self._callers.close()


@contextmanager
def standing_still(pid: int) -> Iterator[None]:
    """A process that waits for us, however long that takes."""
    send(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        send(pid, signal.SIGCONT)


def scan_nccl_root(running: Running, scanner: Scanner, roots: int = 1) -> None:
    """While the root stands still nobody's listener has had its peer."""
    pids = running.pids()
    running.until(lambda: sum(len(sockets(pids[f"worker {i}"])) for i in (0, 1)) > 80)
    with standing_still(pids["root"]):
        scanner.visit(running, {"controller": 1, "root": roots, "worker 0": 20, "worker 1": 20})


def scan_two_roots(running: Running, scanner: Scanner) -> None:
    """Both are in one process."""
    scan_nccl_root(running, scanner, roots=2)


def scan_tcpstore(running: Running, scanner: Scanner) -> None:
    """The last rank is late; while its worker stands still, the first rank waits for it."""
    pids = running.pids()
    running.until(lambda: len(sockets(pids["worker 0"])) > 64)
    with standing_still(pids["worker 1"]):
        scanner.visit(running, {"controller": 1, "store": 1, "worker 0": 64})


@pytest.mark.full
@pytest.mark.parametrize(
    "manner",
    [
        pytest.param("close", marks=pytest.mark.full),
        "rubbish",
        pytest.param("silence", marks=pytest.mark.full),
    ],
)
@pytest.mark.parametrize(
    ("flags", "scan"),
    [
        (("-np", 128, "--record-bytes", 0, "--start-skew", "ranks:127=2s"), scan_tcpstore),
        (("-np", 40, "--formation", "nccl-root", *STAGGER), scan_nccl_root),
        (("-np", 40, "--formation", "nccl-multiroot", "--roots", 2, *STAGGER), scan_two_roots),
    ],
)
def test_a_port_scanner_does_not_disturb_a_run(
    emucoll: Commands,
    flags: tuple[object, ...],
    scan: Callable[[Running, Scanner], None],
    manner: str,
) -> None:
    scanner = Scanner(manner)
    try:
        patience_s = 1 if manner == "silence" else 30
        with emucoll.start("run", *flags, "--handshake-timeout", patience_s, *TWO) as running:
            running.published_pids()
            scan(running, scanner)
            ended = running.end()
    finally:
        scanner.leave()
    assert (ended.exit_code, ended.document["wrong"]) == (0, 0)
    assert "The ranks and servers rejected" in ended.warnings["strangers-dropped"]


def only_listener(running: Running, pid: int) -> tuple[str, int]:
    """Where this server listens, as soon as it does."""
    running.until(lambda: bool(listeners(pid)))
    [address] = listeners(pid)
    return address


@pytest.mark.ci
def test_an_unexpected_client_of_the_store_is_reported(emucoll: Commands) -> None:
    """It asks for what a rank would ask for: nothing about it is wrong but who it is."""
    late = ("--start-skew", "ranks:3=2s")  # nobody has formed before its worker stands still
    with emucoll.start("run", "-np", 4, "--workers", 2, *late, "--json") as running:
        pids = running.published_pids()
        store = only_listener(running, pids["store"])
        with (
            standing_still(pids["worker 1"]),
            socket.create_connection(store, timeout=30) as stranger,
        ):
            stranger.sendall(validate() + ping(7))
            assert stranger.recv(4) == (7).to_bytes(4, "little")
        ended = running.end()
    assert (ended.exit_code, ended.document["wrong"]) == (0, 0)
    said = ended.warnings["strangers-served"]
    assert "1 unexpected client, the first from 127.0.0.1:" in said
    assert "2 requests" in said


@pytest.mark.full
def test_a_silent_stranger_at_the_root_is_the_cause(emucoll: Commands) -> None:
    """The last rank checks in behind it, and waits for its neighbours as these do for it."""
    late = ("--start-skew", "ranks:5=5s", "--deadline", "20s", "--handshake-timeout", "60s")
    with emucoll.start("run", "-np", 8, "--formation", "nccl-root", *late, "--json") as running:
        root = only_listener(running, running.published_pids()["root"])
        with socket.create_connection(root, timeout=30):
            ended = running.end()
    assert (ended.exit_code, ended.error["peer"], ended.error["rank"]) == (3, "root", None)
    assert ended.error["what"].endswith("a silent client blocked the root")
    assert "127.0.0.1:" in ended.error["evidence"]


# -- the control plane


TOKEN = secrets.token_hex(16)
SETTLES_TOKEN = f"""
import secrets
from emucoll.formation import FORMATIONS
draw = secrets.token_hex
secrets.token_hex = lambda count: {TOKEN!r} if count == 16 else draw(count)
formation = FORMATIONS["nccl-root"]
"""
"""A formation of one's own: the command imports it before it draws a token, which nobody could read
from outside.
"""


@contextmanager
def waiting_run(emucoll: Commands, folder: Path) -> Iterator[tuple[Running, str]]:
    """A run that takes two seconds and has TOKEN, and its controller's endpoint."""
    (folder / "settles.py").write_text(SETTLES_TOKEN)
    slow = ("--uid-stagger-threshold", 1, "--uid-stagger-rate", 8)
    flags = ("-np", 16, "--formation", "settles:formation", *slow)
    with emucoll.start("run", *flags, *TWO, cwd=folder) as running:
        pids = running.published_pids()
        running.until(lambda: sum(len(sockets(pids[f"worker {i}"])) for i in (0, 1)) > 32)
        [(host, port)] = listeners(running.process.pid)
        yield running, f"tcp://{host}:{port}"


def hello(token: str, process: str) -> bytes:
    return m.encode(m.Hello(protocol=m.PROTOCOL, token=token, process=process, host="x", loop="y"))


@pytest.mark.full
def test_the_controller_ignores_clients_without_the_token(
    emucoll: Commands, tmp_path: Path
) -> None:
    failed = m.RankFailed(rank=1, phase="x", peer=-1, kind="raised", what="a lie")
    with waiting_run(emucoll, tmp_path) as (running, endpoint), zmq.Context() as context:
        frames = [
            [hello("", "worker 0")],
            [hello(secrets.token_hex(16), "worker 1")],
            [hello("ÿ" * 32, "root")],
            [hello(TOKEN, "worker 0")],  # that name is taken
            [hello(TOKEN, "worker 7")],  # and there is no such
            [m.encode(failed)],
            [m.encode(m.Broken(kind="usage", what="a lie"))],
            [m.encode(m.Formed(seconds=0.0))],
            [m.encode(m.Stop())],
            [b""],
            [HTTP],
            [b"\x82\xa4type\xa5hello\xa1x" + b"\x91" * 100_000],  # nested deeper than Python goes
            [b"\x82\xa4type\xa7waiting\xa5names\xdd\xff\xff\xff\xff"],  # a list of 4 billion
            [HTTP, HTTP, HTTP],
        ]
        with context.socket(zmq.DEALER) as stranger:
            stranger.linger = 0
            stranger.connect(endpoint)
            for each in frames:
                stranger.send_multipart(each)
            ended = running.end()
            assert not stranger.poll(0), "the controller answered a stranger"
    assert (ended.exit_code, ended.document["wrong"]) == (0, 0)
    assert f"ignored {len(frames)} messages" in ended.warnings["controller-strangers"]


@pytest.mark.full
def test_the_token_is_not_visible_to_other_processes(emucoll: Commands, tmp_path: Path) -> None:
    with waiting_run(emucoll, tmp_path) as (running, _):
        for pid in running.processes():
            for shown in ("cmdline", "environ"):
                assert TOKEN.encode() not in Path(f"/proc/{pid}/{shown}").read_bytes()
        assert running.end().exit_code == 0
