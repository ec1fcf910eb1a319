"""Hosts as network namespaces on a bridge, each with a name and a clock of its own.

The bridge is in a namespace, too, that of the controller. None has a route to anywhere else, and
all go away with the processes that hold them.
"""

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.cases import in_full_tier
from tests.cli.command import PATIENCE_S, Commands, Running, send

HEAD, HOSTS = "head", ("n1", "n2", "n3")
ADDRESSES = {name: f"10.77.{number}.1" for number, name in enumerate((HEAD, *HOSTS))}
JOBS = [("tcpstore", 96), *in_full_tier(("tcpstore", 12_288), ("nccl-root", 12_288))]
"""The formations and numbers of ranks that each launcher has to run."""
NAMED_WITHIN_S, GONE_WITHIN_S = 10.0, 30.0
FORMING = ("run", "-np", 48, "--start-skew", "ranks:20=1h")
"""A run whose ring does not form for a long time."""
_UNSHARE = ("unshare", "--net", "--uts", "--time", "--fork")


def wait_until(condition: Callable[[], object], within_s: float = PATIENCE_S) -> None:
    deadline = time.monotonic() + within_s
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


class Lab:
    """The namespaces, and what was started in them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._started: list[subprocess.Popen[bytes]] = []
        self._networks: dict[str, str] = {}
        # By setsid a host's processes are out of the launcher's reach, as they are behind ssh.
        self.template = " ".join(["setsid", "--wait", *self.enter("{host}"), "{command}"])
        self.flags = ("--launcher", self.template, "--hosts", ",".join(HOSTS))

    def build(self) -> None:
        for number, (name, address) in enumerate(ADDRESSES.items()):
            hold = f"hostname {name}; echo $$; exec cat"
            command = [*_UNSHARE, f"--monotonic={1000 * number}", "sh", "-c", hold]
            holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            self._started.append(holder)
            assert holder.stdout is not None
            pid = int(holder.stdout.readline())
            (self.folder / name).symlink_to(f"/proc/{pid}/ns")
            self._networks[name] = os.readlink(f"/proc/{pid}/ns/net")
            link = f"{name} up master eth0 type veth peer name eth0 netns {pid}"
            self.shell(HEAD, f"ip link add {'eth0 type bridge' if name == HEAD else link}")
            self.shell(
                name, f"ip addr add {address}/16 dev eth0; ip link set eth0 up; ip link set lo up"
            )
            self.shell(name, "echo 65535 >/proc/sys/net/core/somaxconn")
        # A bridge takes the lowest address of its ports unless it is given one.
        self.shell(HEAD, "ip link set eth0 address 02:00:00:00:00:01")

    def enter(self, name: str) -> list[str]:
        """Return the words that run a command on a host."""
        return [
            "nsenter",
            *(f"--{kind}={self.folder}/{name}/{kind}" for kind in ("net", "uts", "time")),
        ]

    def shell(self, name: str, script: str, **variables: str) -> str:
        command = [*self.enter(name), "sh", "-ec", script]
        return subprocess.check_output(
            command, env=os.environ | variables, text=True, timeout=PATIENCE_S
        )

    def start(self, name: str, *command: object, **variables: str) -> subprocess.Popen[bytes]:
        """Start a program on a host. It ends with the lab at the latest."""
        with (self.folder / f"{name}.log").open("ab") as log:
            words, environment = [*self.enter(name), *map(str, command)], os.environ | variables
            self._started.append(
                subprocess.Popen(
                    words, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
                )
            )
        return self._started[-1]

    def cut(self, name: str) -> None:
        self.shell(HEAD, f"ip link set {name} down")

    def processes(self, *names: str, running: str = "") -> list[psutil.Process]:
        """Return the processes on these hosts whose command line contains `running`."""
        networks, found = [self._networks[name] for name in names], []
        for process in psutil.process_iter():
            with suppress(OSError, psutil.Error):
                is_here = os.readlink(f"/proc/{process.pid}/ns/net") in networks
                if is_here and running in " ".join(process.cmdline()):
                    found.append(process)
        return found

    def left_of_runs(self) -> list[psutil.Process]:
        return self.processes(*HOSTS, running=f"{sys.executable} -P -m emucoll")

    def close(self) -> None:
        while left := self.processes(*self._networks):
            for process in left:
                send(process.pid, signal.SIGKILL)
        for started in self._started:
            started.communicate()


@contextmanager
def lab_in(folder: Path) -> Iterator[Lab]:
    """A lab of one's own; the test is skipped where there can be none."""
    has_tools = all(map(shutil.which, ("ip", "unshare", "nsenter")))
    if not has_tools or subprocess.run([*_UNSHARE, "true"], capture_output=True).returncode:
        pytest.skip("several hosts need root, network and time namespaces, and iproute2")
    lab = Lab(folder)
    try:
        lab.build()
        yield lab
    finally:
        lab.close()


def assert_same_as_alone(
    emucoll: Commands, formation: str, nranks: int, *flags: object, **popen: Any
) -> dict[str, Any]:
    """Run a spec on three hosts and on this machine, compare their work, and return the first."""
    command = ("run", "-np", nranks, "--formation", formation, "--json")
    spread, alone = emucoll(*command, *flags, **popen).document, emucoll(*command).document
    assert spread["error"] is None
    assert spread.keys() == alone.keys()
    for role in ("ranks", "store" if formation == "tcpstore" else "root"):
        for count in ("messages", "bytes", "connections", "requests"):
            assert spread["work"][role][count] == alone["work"][role][count], (role, count)
    assert (spread["wrong"], spread["allgathers"][0]["transfers"]) == (0, nranks * (nranks - 1))
    assert [(h["name"], h["addresses"]) for h in spread["hosts"]] == [
        (n, [ADDRESSES[n]]) for n in HOSTS
    ]
    assert all(host["ranks"] for host in spread["hosts"])
    return spread


def assert_ends(running: Running, lab: Lab, exit_code: int, says: str) -> None:
    """Something has just happened to a run: it says so in time, and nothing of it stays."""
    began = time.monotonic()
    assert running.process.wait(NAMED_WITHIN_S) == exit_code, running.err
    ended_s = time.monotonic() - began
    assert says in running.err and "Traceback" not in running.err, running.err
    wait_until(lambda: not lab.left_of_runs(), GONE_WITHIN_S - ended_s)
    print(f"{says}: ended after {ended_s:.1f} s, all gone after {time.monotonic() - began:.1f} s")
