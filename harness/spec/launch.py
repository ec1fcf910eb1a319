"""The part of a spec that spreads a run over several hosts, and the options that make it."""

import ipaddress
import re
import shlex
from typing import Any, Literal

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.spec.files import is_file, read_text
from emucoll.harness.spec.numbers import refuse_repeated
from emucoll.harness.spec.typed import quoted

MAX_HOSTS = 1000
"""The most hosts of one run. Each checks that it reaches every other."""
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
_HOST = re.compile(r"\w[\w.:@/-]{0,252}", re.ASCII)
"""A host's name. It goes into a command, so it is no option and has nothing that a shell reads."""
_RANGE = re.compile(r"(.*?)\[(\d{1,9}(?:-\d{1,9})?(?:,\d{1,9}(?:-\d{1,9})?)*)\](.*)", re.ASCII)


class Launch(msgspec.Struct, frozen=True, kw_only=True):
    """How the workers of a run get onto other hosts, and how they reach each other."""

    launcher: str
    """`slurm`, `ray`, `attach:N`, or a command with `{host}` and `{command}` in it."""
    hosts: tuple[str, ...] = ()
    """The hosts to use; empty for all that Slurm or Ray have."""
    network: str | None = None
    """The network of the ranks' addresses; None for that over which hosts reach the controller."""
    servers_on: str | None = None
    """The host of the root and the store; None for the first."""
    remote_python: str | None = None
    """The interpreter on the hosts; None for the path of the controller's own."""
    control_port: int = 0
    """The controller's port; 0 for any."""
    timeout_s: float = TIMEOUT_S

    @property
    def kind(self) -> Literal["slurm", "ray", "attach", "command"]:
        """The kind of launcher."""
        if self.launcher.startswith("attach:"):
            return "attach"
        return (
            "slurm" if self.launcher == "slurm" else "ray" if self.launcher == "ray" else "command"
        )

    def __str__(self) -> str:
        """Return the launcher and the hosts, for the name of a series."""
        return f"{self.launcher} {','.join(self.hosts)}".rstrip()

    def words(self) -> tuple[str, ...]:
        """Return the command-line arguments that make this launch."""
        values = msgspec.structs.asdict(self)
        values |= {"hosts": ",".join(self.hosts), "launch_timeout": self.timeout_s}
        return tuple(f"{_flag(name)}={values[name]}" for name in OPTIONS if values[name])


def refuse_attach(launch: Launch | None, what: str) -> None:
    """Raise UsageError if `what`, which makes several runs, is to have hosts that attach."""
    if launch is not None and launch.kind == "attach":
        raise UsageError(f"{what}: hosts that attach leave after one run; choose another launcher")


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
        raise UsageError(f"{_flag(next(iter(given)))} is for several hosts: give --launcher, too")
    launcher = given["launcher"] = _parse_launcher(given["launcher"])
    if "hosts" in given:
        given["hosts"] = parse_hosts(given["hosts"])
    if "network" in given:
        given["network"] = _parse_network(given["network"])
    default_s = ATTACH_TIMEOUT_S if launcher.startswith("attach:") else TIMEOUT_S
    launch = Launch(timeout_s=given.pop("launch_timeout", default_s), **given)
    if not launch.timeout_s > 0:
        raise UsageError(f"--launch-timeout is {launch.timeout_s:g} s: expected more than 0")
    if launch.kind == "command" and not launch.hosts:
        raise UsageError("--launcher COMMAND: --hosts is missing: expected a,b,c or a file")
    if launch.kind == "attach" and (launch.hosts or not launch.control_port):
        raise UsageError(
            "--launcher attach:N takes whichever hosts come to --control-port: give that, "
            "and no --hosts"
        )
    return launch


def _parse_launcher(text: str) -> str:
    """Return the launcher as a spec has it. Raises UsageError."""
    name = text.strip().lower()
    attach = re.fullmatch(r"attach:([0-9]{1,9})", name)
    if name in ("slurm", "ray") or (attach and 1 <= int(attach[1]) <= MAX_HOSTS):
        return name
    if "{host}" not in text or "{command}" not in text or "\0" in text:
        raise UsageError(
            f"--launcher {quoted(text)}: expected slurm, ray, attach:N with N up to {MAX_HOSTS}, "
            "or a command as 'ssh {host} {command}'"
        )
    try:
        shlex.split(text)
    except ValueError as error:
        raise UsageError(f"--launcher {quoted(text)}: {error}") from None
    return text


def _parse_network(text: str) -> str:
    try:
        return str(ipaddress.ip_network(text.strip(), strict=False))
    except ValueError:
        raise UsageError(f"--network {quoted(text)}: expected one such as 10.1.0.0/16") from None


def parse_hosts(text: str) -> tuple[str, ...]:
    """Return the hosts of a list such as `a,b,n[01-04]`, or of the file of that name. A file may be
    MPI's or PBS's: comments, `slots=8` and repeats are passed over. Raises UsageError.
    """
    if "," not in text and (text.startswith((".", "/")) or is_file(text)):
        content = re.sub(r"#.*|\b[\w-]{1,20} ?= ?\d+", "", read_text(text, f"--hosts {text}"))
        names = list(dict.fromkeys(expand_hosts(content)))
    else:
        names = expand_hosts(text)
        refuse_repeated(text, names)
    if not names:
        raise UsageError(f"--hosts {quoted(text)} names no host: expected a,b,c or a file of names")
    return tuple(names)


def expand_hosts(text: str) -> list[str]:
    """Return the names in a list, with ranges written as Slurm does. Raises UsageError."""
    names: list[str] = []
    different: set[str] = set()
    waiting = re.findall(r"(?:\[[\d,-]*\]|[^\s,;])+", text)[::-1]
    while waiting:
        name = waiting.pop()
        if (found := _RANGE.fullmatch(name)) is not None:
            waiting += [f"{found[1]}{each}{found[3]}" for each in reversed(_numbers_of(found[2]))]
            continue
        if not _HOST.fullmatch(name):
            raise UsageError(f"--hosts: {quoted(name)} is no name of a host")
        names.append(name)
        different.add(name)
        if len(different) > MAX_HOSTS or len(names) > MAX_HOSTS**2:
            raise UsageError(f"there are more than {MAX_HOSTS} hosts: name fewer with --hosts")
    return names


def _numbers_of(ranges: str) -> list[str]:
    """Return the numbers of `01-03,7` with their leading zeros. Raises UsageError."""
    numbers: list[str] = []
    for part in ranges.split(","):
        first, _, last = part.partition("-")
        some = range(int(first), int(last or first) + 1)
        if not some or len(numbers) + len(some) > MAX_HOSTS:
            raise UsageError(f"--hosts: [{part}] is no range of 1 to {MAX_HOSTS} hosts")
        numbers += [str(number).zfill(len(first)) for number in some]
    return numbers
