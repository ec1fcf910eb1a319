"""Starts the same command on every host: by a template, by Slurm, by Ray, or leaves it to others.

A launcher's exit code decides nothing once a host has registered: srun may end with 0 after a node
has failed. Before that it shows why a host does not come.
"""

import asyncio
import importlib.util
import json
import os
import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

import emucoll
from emucoll.errors import UsageError
from emucoll.harness.runtime.launch import slurm
from emucoll.harness.runtime.processes.helper import log_tail
from emucoll.harness.runtime.rpc.join_token import JoinToken
from emucoll.harness.spec.launch import Launch

POLL_S = 0.02
"""The seconds between two looks at whether a launcher has ended."""


class LauncherProcess:
    """A launcher's process on this machine, in a session of its own: Ctrl-C is for the controller,
    and ssh must fail instead of asking for a password.
    """

    def __init__(
        self,
        argv: Sequence[str],
        line: bytes,
        stdout: int | None = None,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        """Start the command with `line` on its stdin, which stays open. Its stderr goes to a log,
        and so does its stdout unless `stdout` is given. Raises UsageError.
        """
        self.log = tempfile.TemporaryFile()  # noqa: SIM115  # closed by `end`
        try:
            self.process = subprocess.Popen(
                argv,
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=stdout or self.log,
                stderr=self.log,
                env=environment,
                start_new_session=True,  # no Ctrl-C, and no terminal to ask for a password
            )
        except OSError as error:
            self.log.close()
            raise UsageError(f"--launcher: cannot start {argv[0]}: {error.strerror}") from None
        assert self.process.stdin is not None
        with suppress(OSError):  # it has failed already, and its log has the reason
            self.process.stdin.write(line + b"\n")

    async def end(self, timeout_s: float) -> None:
        """Give the command `timeout_s` seconds to exit, then send SIGTERM, then SIGKILL."""
        assert self.process.stdin is not None
        self.process.stdin.close()
        for wait_s, number in ((timeout_s, signal.SIGTERM), (0.5, signal.SIGKILL)):
            for _ in range(round(wait_s / POLL_S)):  # wait without blocking the event loop
                if self.process.poll() is None:
                    await asyncio.sleep(POLL_S)
            if self.process.poll() is None:
                with suppress(PermissionError):  # under sudo it belongs to root
                    os.killpg(self.process.pid, number)
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(timeout=1.0)
        if self.process.stdout is not None:
            self.process.stdout.close()
        self.log.close()


class HostLauncher:
    """A launcher that starts nothing, for hosts that attach; the base of the others."""

    def __init__(self) -> None:
        self.names: list[str] = []
        """The hosts in their order, as far as they are known before they register."""
        self.count: int | None = None
        """The number of hosts; None while it is not known."""
        self._children: list[LauncherProcess] = []

    def start(self, token: JoinToken) -> None:
        """Start each host's process, and pass it `token` with its name. Raises UsageError. This
        base class starts nothing: its hosts are started by the user.
        """

    def failures(self) -> dict[str, str]:
        """Return the last output of each host whose command has ended. Raises UsageError if the
        launcher as a whole has ended. This base class runs no commands.
        """
        return {}

    async def end(self, timeout_s: float) -> None:
        """End the launcher's processes on this machine, by force after `timeout_s` seconds."""
        await asyncio.gather(*(child.end(timeout_s) for child in self._children))


class TemplateLauncher(HostLauncher):
    """Runs a command for each host."""

    def __init__(
        self,
        templates: Mapping[str, str],
        command: list[str],
        environment: Mapping[str, str] | None = None,
    ) -> None:
        """`templates` has for each host a shell-like line such as `ssh {host} {command}`, into
        which `command` is filled. They run in `environment`, or in this process's own.
        """
        super().__init__()
        self.names, self.count = list(templates), len(templates)
        self._templates, self._command, self._environment = templates, command, environment

    def start(self, token: JoinToken) -> None:
        """Run each host's command, with the join token on its stdin."""
        for name, template in self._templates.items():
            line = msgspec.json.encode(msgspec.structs.replace(token, name=name))
            argv = fill_template(template, name, self._command)
            self._children.append(LauncherProcess(argv, line, environment=self._environment))

    def failures(self) -> dict[str, str]:
        """Return the last output of each host whose command has ended."""
        return {
            name: log_tail(child.log) or f"the launcher exited with code {child.process.returncode}"
            for name, child in zip(self.names, self._children, strict=False)
            if child.process.poll() is not None
        }


class RayLauncher(HostLauncher):
    """Has `ray_driver` start an actor on each node. Ray's threads and signal handlers stay in that
    process, and Ray removes its actors when it ends.
    """

    def __init__(self, launch: Launch, command: list[str]) -> None:
        """Raises UsageError if Ray is not installed."""
        super().__init__()
        if importlib.util.find_spec("ray") is None:
            raise UsageError("--launcher ray needs Ray. Run `pip install 'ray>=2.52'`.")
        self._request = {"hosts": launch.hosts, "command": command}
        self._partial_line = b""
        self._failures: dict[str, str] = {}

    def start(self, token: JoinToken) -> None:
        """Start Ray's driver, with the request and the join token on its stdin."""
        request = msgspec.json.encode({**self._request, "token": token})
        # It runs as a script, so that Ray sends its code along to nodes that lack emucoll.
        argv = [sys.executable, "-P", str(Path(__file__).with_name("ray_driver.py"))]
        self._children.append(LauncherProcess(argv, request, stdout=subprocess.PIPE))

    def failures(self) -> dict[str, str]:
        """Read the driver's new events, and return the last output of each host that has failed.
        Raises UsageError if the driver cannot use the cluster, or has ended.
        """
        [driver] = self._children
        assert driver.process.stdout is not None
        os.set_blocking(driver.process.stdout.fileno(), False)
        # This is checked before reading, so that an error that it wrote last is not missed.
        has_ended = driver.process.poll() is not None
        output = driver.process.stdout.read() or b""
        *lines, self._partial_line = (self._partial_line + output).split(b"\n")
        # Each line is a JSON object: the chosen hosts, a fatal error, or one host's failure.
        for event in map(json.loads, lines):
            if "hosts" in event:
                self.names, self.count = event["hosts"], len(event["hosts"])
            elif "error" in event:
                raise UsageError(f"--launcher ray: {event['error']}")
            else:
                self._failures[event["host"]] = event["failure"]
        if has_ended:
            raise UsageError(f"--launcher ray: Ray's driver has exited\n{log_tail(driver.log)}")
        return self._failures


def choose_launcher(launch: Launch) -> HostLauncher:
    """Return the launcher that the user has asked for. Raises UsageError."""
    command = host_command(launch)
    match launch.kind:
        case "slurm":
            templates = slurm.step_templates(launch.hosts)
            return TemplateLauncher(templates, command, slurm.step_environment())
        case "ray":
            return RayLauncher(launch, command)
        case "command":
            return TemplateLauncher(dict.fromkeys(launch.hosts, launch.launcher), command)
    # What remains is "attach:N": the user starts N hosts.
    launcher = HostLauncher()
    launcher.count = int(launch.launcher.removeprefix("attach:"))
    return launcher


def host_command(launch: Launch) -> list[str]:
    """Return the command that each host runs. It finds its modules where the controller does."""
    python_path = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    paths = [os.path.abspath(path) for path in python_path if path]
    # `emucoll check` runs other revisions from their checkouts, without installing them.
    is_imported_from_cwd = Path(emucoll.__file__).parents[1] == Path.cwd()
    if is_imported_from_cwd:
        paths.insert(0, os.getcwd())
    env_prefix = ["env", f"PYTHONPATH={os.pathsep.join(paths)}"] if paths else []
    python = launch.remote_python or sys.executable
    return [*env_prefix, python, "-P", "-m", "emucoll.harness.runtime.launch.host"]


def fill_template(template: str, host: str, command: Sequence[str]) -> list[str]:
    """Return the argv that a template such as `srun -w {host} {command}` gives for one host.

    `{command}` as a word by itself becomes several arguments. It becomes one string, quoted for a
    shell, where a shell will read it: within a longer word (`sh -c '…'`), and anywhere after `ssh`.
    """
    argv: list[str] = []
    for word in shlex.split(template):
        is_after_ssh = any(os.path.basename(earlier) == "ssh" for earlier in argv)
        if word == "{command}" and not is_after_ssh:
            argv += command
        else:
            argv.append(word.replace("{host}", host).replace("{command}", shlex.join(command)))
    return argv
