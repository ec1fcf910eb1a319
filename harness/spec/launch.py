"""The part of a spec that spreads a run over several hosts, and the options that make it."""

import ipaddress
import re
import shlex
from typing import Any, Literal

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.spec.host_lists import MAX_HOSTS, parse_hosts
from emucoll.harness.spec.user_text import quoted

TIMEOUT_S, ATTACH_TIMEOUT_S = 60.0, 600.0
"""The seconds within which all hosts must register: if emucoll starts them, and if others do."""
OPTIONS = (
    "launcher",
    "hosts",
    "network",
    "servers_on",
    "remote_python",
    "control_port",
    "launch_timeout",
)
"""The names of the options that `pop_launch` reads."""


class Launch(msgspec.Struct, frozen=True, kw_only=True):
    """How the workers of a run are started on other hosts, and how they reach each other."""

    launcher: str
    """Either `slurm`, `ray`, `attach:N`, or a command that contains `{host}` and `{command}`."""
    hosts: tuple[str, ...] = ()
    """The hosts to use. If the list is empty, all hosts of Slurm or Ray are used."""
    network: str | None = None
    """The network that the ranks use. If it is None, they use the network over which the hosts
    reach the controller.
    """
    servers_on: str | None = None
    """The host that runs the root and the store. If it is None, the first host runs them."""
    remote_python: str | None = None
    """The Python interpreter on the hosts. If it is None, the hosts use the same path as the
    controller.
    """
    control_port: int = 0
    """The controller's port. The value 0 means any free port."""
    timeout_s: float = TIMEOUT_S
    """The value of `--launch-timeout`."""

    @property
    def kind(self) -> Literal["slurm", "ray", "attach", "command"]:
        """The kind of launcher."""
        if self.launcher.startswith("attach:"):
            return "attach"
        if self.launcher == "slurm":
            return "slurm"
        return "ray" if self.launcher == "ray" else "command"

    def __str__(self) -> str:
        """Return the launcher and the hosts, for the name of a series."""
        return f"{self.launcher} {','.join(self.hosts)}".rstrip()

    def words(self) -> tuple[str, ...]:
        """Return these settings as arguments of `emucoll run`, without those that are not set."""
        values = msgspec.structs.asdict(self)
        # Two fields differ from their options: one in its form, the other in its name.
        values |= {"hosts": ",".join(self.hosts), "launch_timeout": self.timeout_s}
        return tuple(f"{_flag(name)}={values[name]}" for name in OPTIONS if values[name])


def reject_attach(launch: Launch | None, command: str) -> None:
    """Reject `--launcher attach` for a command that starts several runs; `command` names it."""
    if launch is not None and launch.kind == "attach":
        raise UsageError(
            f"--launcher attach does not work for {command}, because attached hosts leave after "
            "one run. Choose another launcher."
        )


def _flag(option: str) -> str:
    return f"--{option.replace('_', '-')}"


def pop_launch(options: dict[str, Any]) -> Launch | None:
    """Take the options about hosts out of `options`, and return what they ask for; None for this
    machine alone. Raises UsageError.
    """
    given = {name: value for name in OPTIONS if (value := options.pop(name, None)) is not None}
    if not given:
        return None
    if "launcher" not in given:
        raise UsageError(f"{_flag(next(iter(given)))} needs --launcher")
    launcher = given["launcher"] = _parse_launcher(given["launcher"])
    if "hosts" in given:
        given["hosts"] = parse_hosts(given["hosts"])
    if "network" in given:
        given["network"] = _parse_network(given["network"])
    # Hosts that attach are started by somebody else, and get longer to register.
    default_s = ATTACH_TIMEOUT_S if launcher.startswith("attach:") else TIMEOUT_S
    launch = Launch(timeout_s=given.pop("launch_timeout", default_s), **given)
    if not launch.timeout_s > 0:
        raise UsageError(f"--launch-timeout is {launch.timeout_s:g} s: expected more than 0")
    if launch.kind == "command" and not launch.hosts:
        raise UsageError("--launcher COMMAND needs --hosts, with a list such as a,b,c or a file")
    if launch.kind == "attach" and (launch.hosts or not launch.control_port):
        raise UsageError(
            "--launcher attach:N accepts any host that connects to --control-port. Give "
            "--control-port, and leave --hosts out."
        )
    return launch


def _parse_launcher(text: str) -> str:
    """Check the value of `--launcher`, and return its normal form. Raises UsageError."""
    name = text.strip().lower()
    attach = re.fullmatch(r"attach:([0-9]{1,9})", name)
    if name in ("slurm", "ray") or (attach and 1 <= int(attach[1]) <= MAX_HOSTS):
        return name
    # Anything else must be the template of a command, such as `ssh {host} {command}`.
    if "{host}" not in text or "{command}" not in text or "\0" in text:
        raise UsageError(
            f"--launcher {quoted(text)}: expected slurm, ray, attach:N with N up to {MAX_HOSTS}, "
            "or a command such as 'ssh {host} {command}'"
        )
    try:
        shlex.split(text)  # only to find unbalanced quotes now
    except ValueError as error:
        raise UsageError(f"--launcher {quoted(text)}: {error}") from None
    return text


def _parse_network(text: str) -> str:
    try:
        return str(ipaddress.ip_network(text.strip(), strict=False))
    except ValueError:
        raise UsageError(
            f"--network {quoted(text)}: expected a network such as 10.1.0.0/16"
        ) from None
