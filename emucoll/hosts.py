"""Which ranks share an emulated host. Hosts are filled one after another. This module is pure."""

from bisect import bisect_right
from itertools import accumulate, cycle, islice
from typing import NamedTuple, TypeAlias

from emucoll.wire.address import Address

RanksPerHost: TypeAlias = int | tuple[int, ...]
"""One number for all hosts, or a pattern of numbers that repeats from the first host on."""
_HOST_PREFIX = "host-"


class HostName(NamedTuple):
    """A name on one host of one communicator."""

    comm: str
    host: int
    name: str


class Binding(NamedTuple):
    """The listener at a name."""

    rank: int
    address: Address


class HostMap:
    """The hosts of `nranks` ranks. The last host has the remaining ranks, and may not be full."""

    def __init__(self, nranks: int, ranks_per_host: RanksPerHost) -> None:
        """Every number of `ranks_per_host` must be 1 or more."""
        self._nranks, self._sizes = nranks, host_sizes(ranks_per_host)
        self._firsts = [0, *accumulate(self._sizes)]
        self.count = self.host_of(nranks - 1) + 1

    def host_of(self, rank: int) -> int:
        """Return the number of a rank's host."""
        repeats, rest = divmod(rank, self._firsts[-1])
        return repeats * len(self._sizes) + bisect_right(self._firsts, rest) - 1

    def ranks_of(self, host: int) -> range:
        """Return the ranks of a host; none if it is beyond the last."""
        repeats, index = divmod(host, len(self._sizes))
        first = repeats * self._firsts[-1] + self._firsts[index]
        return range(first, min(first + self._sizes[index], self._nranks))

    def beside(self, rank: int) -> range:
        """Return the ranks of the host on which `rank` is."""
        return self.ranks_of(self.host_of(rank))

    @property
    def sizes(self) -> list[int]:
        """The number of ranks of each host."""
        return [*islice(cycle(self._sizes), self.count - 1), len(self.ranks_of(self.count - 1))]

    @property
    def most(self) -> int:
        """The number of ranks of the fullest host."""
        return max(len(self.ranks_of(host)) for host in range(len(self._sizes)))

    @property
    def fewest_places(self) -> int:
        """The number of ranks for which the smallest host in use has room."""
        return min(self._sizes[: self.count])


def host_sizes(ranks_per_host: RanksPerHost) -> tuple[int, ...]:
    """Return the repeating pattern of ranks per host, as a tuple."""
    return (ranks_per_host,) if isinstance(ranks_per_host, int) else ranks_per_host


def shortest_form(sizes: tuple[int, ...]) -> RanksPerHost:
    """Return a single number if all hosts have the same size, else `sizes`."""
    return sizes[0] if len(set(sizes)) == 1 else sizes


def host_name(host: int) -> str:
    """Return the name of an emulated host."""
    return f"{_HOST_PREFIX}{host:05}"


def host_address(host: int) -> str:
    """Return the IP address of an emulated host. It is on loopback, so nothing that a program does
    with it leaves this machine.
    """
    number = host + 1
    return f"127.{128 + (number >> 16)}.{number >> 8 & 255}.{number & 255}"


def host_number(name: object, count: int) -> int | None:
    """Return which of `count` emulated hosts has this name; None if none has."""
    if not isinstance(name, str) or not name.startswith(_HOST_PREFIX):
        return None
    number = name.removeprefix(_HOST_PREFIX)
    return int(number) if number.isdecimal() and int(number) < count else None
