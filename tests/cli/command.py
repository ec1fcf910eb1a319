"""The real command, and a look at what it leaves behind: as users start it where a test looks on
while it runs, and forked from a process that has imported emucoll (`tests.forked`) where it only
ends.

Every command gets a temporary folder of its own. Its processes inherit the folder's name, so that
those of one run are found among all others, published or not.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import psutil

from emucoll.harness.scaling.check.checkouts.forkserver_client import ForkedCommand
from tests.forked import forks

CHECKOUT = Path(__file__).resolve().parents[2]
PATIENCE_S = 900.0
"""No run of these tests comes near it, on whatever machine; a wait that does is a failure."""


@dataclass(frozen=True)
class Ended:
    """A command that is over, with nothing of it left."""

    exit_code: int
    out: bytes
    err: str

    @property
    def document(self) -> dict[str, Any]:
        """The one JSON document on stdout."""
        document = json.loads(
            self.out, parse_constant=_no_such_number, object_pairs_hook=_without_doubles
        )
        assert isinstance(document, dict)
        if "exit_code" in document:
            assert document["exit_code"] == self.exit_code
        assert document["ok"] is (self.exit_code == 0)
        assert (document["error"] is None) is document["ok"]
        return document

    @property
    def error(self) -> dict[str, Any]:
        """Why it failed."""
        error = self.document["error"]
        assert isinstance(error, dict), "it did not fail"
        return error

    @property
    def warnings(self) -> dict[str, str]:
        """Texts by code."""
        return {warning["code"]: warning["text"] for warning in self.document["warnings"]}


def _no_such_number(text: str) -> None:
    raise AssertionError(f"{text} is not JSON")


def _without_doubles(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    keys = [key for key, _ in pairs]
    assert len(keys) == len(set(keys)), f"a key stands there twice: {keys}"
    return dict(pairs)


class Running:
    """A command on its way."""

    def __init__(
        self, folder: Path, arguments: tuple[object, ...], in_fork: bool = False, **popen: Any
    ) -> None:
        self._tmp = folder / "tmp"
        self._tmp.mkdir(parents=True)
        self._out, self._err = folder / "stdout", folder / "stderr"
        self.marks: dict[str, float] = {}
        """What a condition has noted, for the next time that it is asked."""
        command = [sys.executable, "-m", "emucoll.harness.cli.main", *map(str, arguments)]
        environment = {**os.environ, "TMPDIR": str(self._tmp), **popen.pop("env", {})}
        self._older_pids = _all_pids()
        self.process: subprocess.Popen[bytes] | ForkedCommand
        if in_fork:
            cwd = popen.get("cwd", CHECKOUT)
            self.process = forks().start(command[3:], cwd, environment, self._out, self._err)
            return
        with self._out.open("wb") as out, self._err.open("wb") as err:
            files = {"stdout": out, "stderr": err, "stdin": subprocess.DEVNULL}
            popen = files | {"cwd": CHECKOUT} | popen
            self.process = subprocess.Popen(
                [*popen.pop("prefix", ()), *command], env=environment, **popen
            )

    @property
    def err(self) -> str:
        """What it has written to stderr so far."""
        return self._err.read_text(errors="replace")

    def pids(self) -> dict[str, int]:
        """Its processes by name ("store", "worker 1"), once it has published them."""
        for line in self.err.splitlines():
            if line.startswith("process ids: "):
                words = line.removeprefix("process ids: ").split(", ")
                return {name: int(pid) for name, _, pid in (word.rpartition(" ") for word in words)}
        return {}

    def published_pids(self) -> dict[str, int]:
        """`pids`, waited for."""
        self.until(lambda: bool(self.pids()))
        return self.pids()

    def processes(self) -> list[int]:
        """Every process of it that is alive, itself among them."""
        mark = f"TMPDIR={self._tmp}\0".encode()
        folder = f"{self._tmp.parent}{os.sep}"
        newer_pids = sorted(_all_pids() - self._older_pids)
        return [pid for pid in newer_pids if mark in _environment(pid) or _says(pid, folder)]

    def until(self, condition: Callable[[], bool]) -> None:
        """Wait for `condition`, as long as the command runs."""
        deadline = time.monotonic() + PATIENCE_S
        while not condition():
            assert self.process.poll() is None, f"it ended meanwhile:\n{self.err}"
            assert time.monotonic() < deadline, self.err
            time.sleep(0.002)

    def end(self, within_s: float = PATIENCE_S) -> Ended:
        """Wait for its end; nothing of it may be left then."""
        try:
            exit_code = self.process.wait(within_s)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"it goes on after {within_s} s\n{self.err}") from None
        ended = Ended(exit_code, self._out.read_bytes(), self.err)
        self.nothing_left()
        return ended

    def nothing_left(self, within_s: float = 0.0) -> None:
        """Fail if a process, and with it a port, or a file is left after `within_s` seconds."""
        self.no_process_left(within_s)
        assert list(self._tmp.iterdir()) == []

    def no_process_left(self, within_s: float) -> None:
        """Fail if a process is left after `within_s` seconds."""
        deadline = time.monotonic() + within_s
        while left := self.processes():
            assert time.monotonic() < deadline, f"processes {left} are left\n{self.err}"
            time.sleep(0.01)

    def kill(self) -> None:
        """Leave nothing behind, whatever a test found."""
        orphaned = _socket_folders(self.processes())  # no process survives to remove them
        if self.process.poll() is None:
            send(self.process.pid, signal.SIGKILL)
        while left := self.processes():
            for pid in left:
                send(pid, signal.SIGKILL)
            self.process.wait(PATIENCE_S)
        self.process.wait(PATIENCE_S)
        for folder in orphaned:
            shutil.rmtree(folder, ignore_errors=True)


class Commands:
    """What a test starts, each command in a folder of its own."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._count = 0

    @contextmanager
    def start(self, *arguments: object, **popen: Any) -> Iterator[Running]:
        """The command, running; whatever is left of it at the end is killed."""
        self._count += 1
        running = Running(self._folder / f"command-{self._count}", arguments, **popen)
        try:
            yield running
        finally:
            running.kill()

    def __call__(self, *arguments: object, **popen: Any) -> Ended:
        """The command from start to end."""
        in_fork = popen.keys() <= {"cwd"}
        with self.start(*arguments, in_fork=in_fork, **popen) as running:
            return running.end()

    def on_terminal(self, *arguments: object, **popen: Any) -> Ended:
        """The command from start to end, with a terminal as its stdout."""
        ours, theirs = os.openpty()
        with (
            open(ours, "rb", 0) as screen,
            self.start(*arguments, stdout=theirs, **popen) as running,
        ):
            os.close(theirs)
            shown = b""
            with suppress(OSError):  # how a terminal says that its last writer has gone
                while more := screen.read(65536):
                    shown += more
            return replace(running.end(), out=shown.replace(b"\r\n", b"\n"))


def send(pid: int, number: signal.Signals) -> None:
    """A signal to a process that may have ended."""
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        pass


def is_sampled_run(pid: int) -> bool:
    """Whether this is the process in which a profile runs its target."""
    with suppress(OSError):
        *_, flag, module, _ = [b"", b"", *Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")]
        return flag == b"-m" and module.endswith(b"child.process")
    return False


def _socket_folders(pids: list[int]) -> set[str]:
    """Return the fork servers' folders in /tmp, which they use since a test's TMPDIR is long."""
    arguments = []
    for pid in pids:
        with suppress(psutil.Error):
            arguments += psutil.Process(pid).cmdline()
    return {argument for argument in arguments if argument.startswith("/tmp/pymp-")}


def _all_pids() -> set[int]:
    return {int(name) for name in os.listdir("/proc") if name.isdigit()}


def _environment(pid: int) -> bytes:
    """Empty for what has ended or is another user's."""
    try:
        return Path(f"/proc/{pid}/environ").read_bytes()
    except OSError:
        return b""


def _says(pid: int, folder: str) -> bool:
    """Does it print into a file in there, be it one without a name? Whoever is forked shows the
    environment with which its parent began.
    """
    try:
        return os.readlink(f"/proc/{pid}/fd/1").startswith(folder)
    except OSError:
        return False


# -- sockets


def sockets(pid: int) -> set[str]:
    """The inodes of a process's sockets."""
    links = set()
    for descriptor in _listdir(f"/proc/{pid}/fd"):
        try:
            links.add(os.readlink(f"/proc/{pid}/fd/{descriptor}"))
        except OSError:  # closed meanwhile
            continue
    return {link[8:-1] for link in links if link.startswith("socket:[")}


def listeners(pid: int) -> set[tuple[str, int]]:
    """Where a process listens, over IPv4."""
    own = sockets(pid)
    found = set()
    with open("/proc/net/tcp") as table:
        next(table)
        for line in table:
            words = line.split()
            if words[3] != "0A":  # listeners come first, and connections may be many
                break
            if words[9] in own:
                host, port = words[1].split(":")
                octets = reversed(bytes.fromhex(host))
                found.add((".".join(map(str, octets)), int(port, 16)))
    return found


def _listdir(path: str) -> list[str]:
    try:
        return os.listdir(path)
    except OSError:
        return []
