"""Faults of a modelled cluster: slow and dead hosts, and links with delay, loss or cuts.

This is what `--inject` says about them, as data. Only virtual time has hosts and links.
"""

import re
from typing import Literal, TypeAlias

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.spec.numbers import parse_number, parse_share
from emucoll.harness.spec.units import parse_time
from emucoll.sim.faults import Link

STORE = -1
"""The number of the host on which the store runs."""


class HostFault(msgspec.Struct, frozen=True, kw_only=True, tag_field="target", tag="host"):
    """A fault of one host: all its processes take `factor` times as long, or the host is silent
    from `at_s` on.
    """

    host: int
    what: Literal["slow", "dead"]
    factor: float | None = None
    at_s: float | None = None


class LinkFault(msgspec.Struct, frozen=True, kw_only=True, tag_field="target", tag="link"):
    """A fault between any host from `hosts[0]` to `hosts[1]` and any from `others[0]` to
    `others[1]`, in both directions.
    """

    hosts: tuple[int, int]
    others: tuple[int, int]
    delay_s: float = 0.0
    loss: float = 0.0
    cut_from_s: float | None = None
    cut_to_s: float | None = None


NetworkFault: TypeAlias = HostFault | LinkFault
"""A fault of a modelled cluster."""
EXAMPLES = (
    "host={n}:slow=10",
    "host={n}:dead@5s",
    "link={n}/8-15:delay=1ms",
    "link={n}/8-15:loss=0.01",
    "link={n}/8-15:cut@2s-9s",
)
"""Examples of faults, from which errors suggest the nearest."""
EXPECTED_FORMS = (
    "host=H:slow=FACTOR, host=H:dead@T, link=A-B/C-D:delay=T, link=A-B/C-D:loss=SHARE, "
    "link=A-B/C-D:cut@T or cut@T-T (hosts, or store)"
)
"""The forms of faults, for errors."""
_HOST = re.compile(r"host=(?P<host>\d{1,9}):(?:slow=(?P<factor>[^:=]+)|dead@(?P<at>.+))", re.ASCII)
_SIDE = r"(?:store|\d{1,9}(?:-\d{1,9})?)"
_LINK = re.compile(
    rf"link=(?P<hosts>{_SIDE})/(?P<others>{_SIDE}):"
    r"(?:delay=(?P<delay>.+)|loss=(?P<loss>[^:=]+)|cut@(?P<start>[^-]+)(?:-(?P<end>.+))?)",
    re.ASCII,
)


def parse_network_fault(text: str) -> NetworkFault | None:
    """Return the fault that the text describes, or None if it has the form of no such fault. Raises
    UsageError.
    """
    if match := _HOST.fullmatch(text):
        host = int(match["host"])
        if match["factor"] is None:
            return HostFault(host=host, what="dead", at_s=parse_time(match["at"]))
        factor = parse_number(match["factor"])
        if not 1 < factor <= 1e6:
            raise UsageError(f"--inject {text!r}: expected a factor above 1, as in slow=10")
        return HostFault(host=host, what="slow", factor=factor)
    match = _LINK.fullmatch(text)
    if match is None:
        return None
    hosts, others = _parse_side(text, match["hosts"]), _parse_side(text, match["others"])
    if match["delay"] is not None:
        delay_s = parse_time(match["delay"])
        if not delay_s:
            raise UsageError(f"--inject {text!r}: expected a delay above 0, as in delay=1ms")
        return LinkFault(hosts=hosts, others=others, delay_s=delay_s)
    if match["loss"] is not None:
        loss = parse_share(match["loss"])
        if not 0 < loss < 1:
            raise UsageError(f"--inject {text!r}: expected a share between 0 and 1; cut@T is all")
        return LinkFault(hosts=hosts, others=others, loss=loss)
    start = parse_time(match["start"])
    end = None if match["end"] is None else parse_time(match["end"])
    if end is not None and end <= start:
        raise UsageError(f"--inject {text!r}: the cut ends before it begins")
    return LinkFault(hosts=hosts, others=others, cut_from_s=start, cut_to_s=end)


def _parse_side(text: str, side: str) -> tuple[int, int]:
    """Return the first and the last host of one side of a link. Raises UsageError."""
    if side == "store":
        return STORE, STORE
    first, _, last = side.partition("-")
    ends = int(first), int(last or first)
    if ends[0] > ends[1]:
        raise UsageError(f"--inject {text!r}: {side} is no range of hosts")
    return ends


def format_network_fault(fault: NetworkFault) -> str:
    """Return the text that `parse_network_fault` reads as `fault`."""
    match fault:
        case HostFault(what="slow"):
            return f"host={fault.host}:slow={fault.factor:g}"
        case HostFault():
            return f"host={fault.host}:dead@{fault.at_s:g}s"
    sides = "/".join(map(_format_side, (fault.hosts, fault.others)))
    if fault.delay_s:
        return f"link={sides}:delay={fault.delay_s:g}s"
    if fault.loss:
        return f"link={sides}:loss={fault.loss:g}"
    end = "" if fault.cut_to_s is None else f"-{fault.cut_to_s:g}s"
    return f"link={sides}:cut@{fault.cut_from_s:g}s{end}"


def _format_side(side: tuple[int, int]) -> str:
    first, last = side
    if first == STORE:
        return "store"
    return str(first) if first == last else f"{first}-{last}"


def check_network_fault(fault: NetworkFault, hosts: int) -> None:
    """Raise UsageError if the fault names a host that does not exist."""
    named = (fault.host,) if isinstance(fault, HostFault) else (*fault.hosts, *fault.others)
    for host in named:
        if host >= hosts:
            raise UsageError(
                f"--inject {format_network_fault(fault)}: there is no host {host}, expected 0 to "
                f"{hosts - 1}"
            )


def severs(fault: NetworkFault, host: int, other: int | None, now_s: float) -> bool:
    """Return whether the fault lets nothing pass between `host` and `other` at `now_s`. `other`
    is None for any host: the result is then True if `host` is cut off from at least one.
    """
    if isinstance(fault, HostFault):
        is_dead = fault.what == "dead" and (fault.at_s or 0.0) <= now_s
        return is_dead and host != other and fault.host in (host, other)
    link = _link_of(fault)
    if not link.is_cut(now_s):
        return False
    return host in (*link.hosts, *link.others) if other is None else link.joins(host, other)


def rule_of(fault: NetworkFault, hosts: int) -> Link | None:
    """Return the fault as a rule of the simulated network, or None if it does not concern the
    network.
    """
    if isinstance(fault, LinkFault):
        return _link_of(fault)
    if fault.what == "dead":
        itself = range(fault.host, fault.host + 1)
        return Link(itself, range(STORE, hosts), cut_from_s=fault.at_s)
    return None


def _link_of(fault: LinkFault) -> Link:
    """Return the fault as a rule of the simulated network."""
    return Link(
        range(fault.hosts[0], fault.hosts[1] + 1),
        range(fault.others[0], fault.others[1] + 1),
        fault.delay_s,
        fault.loss,
        fault.cut_from_s,
        fault.cut_to_s,
    )
