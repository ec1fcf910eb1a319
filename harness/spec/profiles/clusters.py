"""Clusters that `--cluster` names: the costs of operations, and the places of ranks."""

import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from emucoll.errors import UsageError
from emucoll.harness.spec.profiles.cluster_keys import HOST_BANDWIDTHS, KEYS, Key
from emucoll.harness.spec.profiles.jitter import SHAPES, Jitter
from emucoll.harness.spec.profiles.job_keys import INIT_KINDS, VERSION, find_job_mistakes
from emucoll.harness.spec.profiles.loader import (
    Kind,
    Profile,
    Value,
    read_named_profile,
)
from emucoll.hosts import HostMap, RanksPerHost, host_sizes
from emucoll.net.retries import RETRY_COUNT, RETRY_SLEEP_S
from emucoll.plans.releases import borrows_old_retries
from emucoll.sim.cost import DEFAULT_SYN_RETRIES, MAX_SYN_RETRIES, BatchCosts, Costs, syn_schedule
from emucoll.sim.limits import Limits

FOLDER = "clusters"
"""The folder of the clusters that come with emucoll."""
MAX_SIMULATED_RANKS = 1 << 25
"""The most ranks of one simulation or projection. Time and memory grow at least linearly with the
ranks, and projecting a million takes most of a minute.
"""
MAX_BLOCKS_BY_EVENTS = 1 << 17
"""The number of delivered blocks above which an AllGather is vectorized: simulated round by
round for all ranks at once, and not event by event.
"""
LOOPS_PREFIX = "loops."
"""The prefix of the keys that give the time of one iteration of a certain loop."""
KNOWN_LOOPS = ("ring_check", "same_process", "duplicate_gpu", "node_numbering", "split_sort")
"""The loops of local work whose iteration time a file may give. `cpu.iteration` applies to these,
and to no others.
"""
NEW_GROUP_S = {"pytorch.new_group": 10e-6, "pytorch.new_group_rank": 160e-9}
"""The time of a call of `new_group`, and for each rank that it lists, unless a file has others."""
BATCH_S = {
    "store.parse": 120e-9,
    "store.lookup": 370e-9,
    "store.copy": 1.2e-9,
    "store.client_send": 550e-9,
    "store.client_receive": 4.3e-6,
}
"""The times of a key in a program's batch (see `BatchCosts`), unless a file has others."""
_KIND_BY_KEY: dict[str, Kind] = {name: key.kind for name, key in KEYS.items()}
_PEER_CONNECT_S = 2e-3
"""An assumption: two exchanges over new TCP connections, and the queue pairs of a NIC."""
_BOOL_BY_WORD = {"yes": True, "true": True, "no": False, "false": False}
_OPTIONAL_KEYS = {name for name, key in KEYS.items() if key.example is not None}
"""The keys that may be missing."""
CLUSTER_REVISION = 3
"""The revision of the built-in clusters and their model. Times of different ones do not compare."""
MAX_CONNECT_RETRIES = 100_000
LINEAR_SYN_RETRIES_SINCE = 6, 5
"""The Linux release since which a SYN is first sent again every second, and no longer only at
growing intervals (tcp_syn_linear_timeouts).
"""
Hosts: TypeAlias = npt.NDArray[np.int64]
"""The number of each rank's host."""


class Storage(NamedTuple):
    """The values of `[storage]`. The defaults are those of the bundled H100 clusters."""

    total_bandwidth: float = 2e12
    host_bandwidth: float = 4e9
    metadata_rate: float = 192_000
    call_time: float = 500e-6


@dataclass(frozen=True)
class Formed:
    """What an earlier simulation of a formation has left to the steps that follow it."""

    ends_s: tuple[float, ...]
    """When each rank has formed the ring."""
    store_connections: int
    """The number of ranks that have kept their connection to the store."""


@dataclass(frozen=True, kw_only=True)
class Setting:
    """The input of a simulation about its cluster: the host of each rank, and what operations
    cost.
    """

    hosts: Hosts
    costs: Costs
    iteration_s: float
    """Seconds per innermost iteration of local work."""
    loops_s: Mapping[str, float] = field(default_factory=dict)
    """Overrides of `iteration_s`, by loop name, and of NEW_GROUP_S."""
    storage: Storage = Storage()  # noqa: RUF009
    init_s: Mapping[str, float] = field(default_factory=dict)
    """What a real initialization takes beyond a plan, by keys such as `first_init.topo`."""
    jitter: Jitter = field(default_factory=Jitter)
    """The random extra delay of every message."""
    sharing: tuple[range, ...] = ()
    """Ranks that share a CPU. All other ranks have one of their own."""
    vectorize_above: float = MAX_BLOCKS_BY_EVENTS
    """The number of delivered blocks above which an AllGather is vectorized."""
    times_only: bool = False
    """True if only times are wanted, and neither the traffic nor the use of CPUs."""
    limits: Limits = field(default_factory=Limits)
    formed: Formed | None = None
    """If only times are wanted, the simulation may begin from this."""

    def new_group_s(self, size: float) -> float:
        """Return the seconds of one call of `new_group` for a group of `size` ranks."""
        # The cluster's own times, which are kept with those of its loops, replace the defaults.
        times_s = {**NEW_GROUP_S, **self.loops_s}
        return times_s["pytorch.new_group"] + size * times_s["pytorch.new_group_rank"]


@dataclass(frozen=True)
class Cluster:
    """A cluster's hosts, and the costs of operations on them."""

    profile: Profile

    @property
    def hosts(self) -> int:
        """Return the number of hosts."""
        return int(self.profile.values["hosts"].value)

    @property
    def gpus_per_host(self) -> int:
        """Return the number of GPUs per host, which is also the most ranks that a host can have."""
        return int(self.profile.values["gpus_per_host"].value)

    @property
    def hosts_per_rack(self) -> int:
        """Return the number of hosts per rack; 1 if the file does not mention racks."""
        per_rack = self.profile.values.get("hosts_per_rack")
        return 1 if per_rack is None else int(per_rack.value)

    @property
    def iteration_s(self) -> float:
        """Return the seconds per innermost iteration of local work."""
        return self.profile.values["cpu.iteration"].value

    @property
    def jitter(self) -> Jitter:
        """Return the random delay that messages have beyond their latency."""
        values = self.profile.values
        if "latency.jitter" not in values:
            return Jitter()
        distribution = values.get("latency.jitter_distribution")
        shape = SHAPES[0] if distribution is None else distribution.words  # default: exponential
        return Jitter(mean_s=values["latency.jitter"].value, shape=shape)

    @property
    def has_old_syn_retries(self) -> bool:
        """Return whether the cluster's kernel is older than Linux 6.5, and so sends a lost SYN
        again only at growing intervals. False if the file does not name a kernel. Raises UsageError
        for a text that is no release.
        """
        release = self.profile.values.get("kernel.release")
        if release is None:
            return False
        numbers = re.match(r"(\d{1,4})\.(\d{1,4})(?!\d)", release.words.strip(), re.ASCII)
        if numbers is None:
            raise UsageError(f"{release.words!r}: expected a Linux release, such as 5.15")
        major, minor = map(int, numbers.groups())
        return (major, minor) < LINEAR_SYN_RETRIES_SINCE

    @property
    def has_nvls(self) -> bool:
        """Return whether the file says that hosts have NVLink multicast. Raises UsageError."""
        given = self.profile.values.get("nvlink_multicast")
        word = "no" if given is None else given.words.strip().lower()
        if word not in _BOOL_BY_WORD:
            raise UsageError(f"nvlink_multicast is {word!r}: expected yes or no")
        return _BOOL_BY_WORD[word]

    @property
    def host_memory_bytes(self) -> float:
        """Return the memory of one host. The default is that of a DGX H100."""
        given = self.profile.values.get("limits.host_memory")
        return 2e12 if given is None else given.value

    @property
    def gpu_memory_bytes(self) -> float:
        """Return the memory of one GPU. The default is what CUDA reports for an H100 with 80 GB."""
        given = self.profile.values.get("limits.gpu_memory")
        return 85_017_493_504 if given is None else given.value

    @property
    def limits(self) -> Limits:
        """Return the limits that the file states."""
        values = {key: entry.value for key, entry in self.profile.values.items()}
        return Limits(
            nofile=int(values["limits.nofile"]) if "limits.nofile" in values else None,
            store_timeout_s=values.get("limits.store_timeout"),
            connect_retries=int(values.get("limits.connect_retries", RETRY_COUNT)),
            connect_retry_sleep_s=values.get("limits.connect_retry_sleep", RETRY_SLEEP_S),
            replaces_retries_of_2_23=borrows_old_retries(self.nccl_version),
        )

    @property
    def nccl_version(self) -> str:
        """Return the release of NCCL that the file states, or an empty text."""
        stated = self.profile.values.get(VERSION)
        return "" if stated is None else stated.words

    def check_room(self, nranks: int, ranks_per_host: RanksPerHost) -> None:
        """Raise UsageError if the cluster's hosts have too few GPUs for `ranks_per_host`, if it has
        too few hosts for `nranks` ranks, or if there are too many ranks to simulate.
        """
        check_simulated_ranks(nranks)
        name, gpus, sizes = self.profile.name, self.gpus_per_host, host_sizes(ranks_per_host)
        if max(sizes) > gpus:
            raise UsageError(f"--ranks-per-host is {max(sizes)}: expected at most {gpus} on {name}")
        # A size below 1 is rejected later, with the spec's other numbers.
        if min(sizes) > 0 and (needed := HostMap(nranks, ranks_per_host).count) > self.hosts:
            raise UsageError(
                f"--ranks-per-host {','.join(map(str, sizes))}: {nranks} ranks need {needed} "
                f"hosts, and {name} has {self.hosts}{_how_to_enlarge(needed)}"
            )

    def setting(self, hosts: Hosts) -> Setting:
        """Return the input of a simulation on this cluster, in which rank r is on `hosts[r]`."""
        return Setting(
            hosts=hosts,
            costs=self.costs(),
            iteration_s=self.iteration_s,
            # The file's times for single loops, and for calls of `new_group`.
            loops_s={
                key.removeprefix(LOOPS_PREFIX): entry.value
                for key, entry in self.profile.values.items()
                if key.startswith(LOOPS_PREFIX) or key in NEW_GROUP_S
            },
            init_s={
                key: entry.value
                for key, entry in self.profile.values.items()
                if key.partition(".")[0] in INIT_KINDS
            },
            storage=Storage(
                **{
                    key.removeprefix("storage."): entry.value
                    for key, entry in self.profile.values.items()
                    if key.startswith("storage.")
                }
            ),
            jitter=self.jitter,
            limits=self.limits,
        )

    def costs(self) -> Costs:
        """Return the costs of the cluster's network and processes."""
        values = BATCH_S | {key: entry.value for key, entry in self.profile.values.items()}
        syn_retries_s, syn_give_up_s = syn_schedule(
            int(values.get("kernel.syn_retries", DEFAULT_SYN_RETRIES)),
            is_old_kernel=self.has_old_syn_retries,
        )
        loopback_bandwidth = values.get("network.loopback_bandwidth")
        return Costs(
            latency_s=values["latency.between_hosts"],
            intra_host_latency_s=values["latency.within_host"],
            intra_rack_latency_s=values.get("latency.within_rack"),
            hosts_per_rack=int(values.get("hosts_per_rack", 1)),
            contention_s=values.get("cpu.contention", 0.0),
            send_s=values["cpu.write"],
            recv_s=values["cpu.read"],
            store_read_s=values.get("cpu.store_read"),
            batch=BatchCosts(
                parse_s=values["store.parse"],
                lookup_s=values["store.lookup"],
                copy_s=values["store.copy"],
                client_send_s=values["store.client_send"],
                client_receive_s=values["store.client_receive"],
            ),
            byte_s=1 / values["network.bandwidth"],
            intra_host_byte_s=None if loopback_bandwidth is None else 1 / loopback_bandwidth,
            link_byte_s=1 / values.get("network.link_bandwidth", math.inf),
            connect_s=values["cpu.connect"],
            accept_s=values["cpu.accept"],
            listen_s=values["cpu.listen"],
            somaxconn=int(values["kernel.somaxconn"]),
            syn_retries_s=syn_retries_s,
            syn_give_up_s=syn_give_up_s,
            peer_connect_s=values.get("network.peer_connect", _PEER_CONNECT_S),
        )


def find_cluster(name: str, nranks: int, flag: str = "-np") -> Cluster:
    """Return the cluster called `name`, or the one in the file of that path. Raises UsageError,
    also if it has no room for `nranks` ranks; `flag` is the option that asks for them.
    """
    profile = read_named_profile(
        FOLDER,
        name,
        _KIND_BY_KEY,
        _OPTIONAL_KEYS,
        _find_mistakes,
        keys_command="emucoll clusters NAME",
        opt_in=HOST_BANDWIDTHS,
    )
    cluster = Cluster(profile)
    slots = cluster.hosts * cluster.gpus_per_host
    if nranks > slots:
        raise UsageError(
            f"{flag} {nranks}: {name} has only {cluster.hosts} hosts × {cluster.gpus_per_host} "
            f"GPUs = {slots} GPUs. Use fewer ranks, or a larger "
            f"cluster{_how_to_enlarge(-(-nranks // cluster.gpus_per_host))}."
        )
    return cluster


def list_keys() -> dict[str, Key]:
    """Return every key that a cluster's file may have, with those that matter most first."""
    return {name: KEYS.get(name, Key(kind, "")) for name, kind in _KIND_BY_KEY.items()}


def _how_to_enlarge(hosts: int) -> str:
    return f" (write hosts = {hosts} in its file, or +hosts={hosts} after its name in --cluster)"


def _find_mistakes(values: Mapping[str, Value]) -> Iterator[str]:
    """Yield a sentence for each value that has the right form, but no meaning."""
    cluster = Cluster(Profile("", "", dict(values)))
    properties = {
        "latency.jitter_distribution": "jitter",
        "kernel.release": "has_old_syn_retries",
        "nvlink_multicast": "has_nvls",
    }
    for key, name in properties.items():
        try:
            getattr(cluster, name)  # reading the property validates it
        except UsageError as error:
            yield str(error) if key in str(error) else f"{key}: {error}"
    yield from find_job_mistakes(values)
    rates = ("storage.total_bandwidth", "storage.host_bandwidth", "storage.metadata_rate")
    for key in ("network.bandwidth", *HOST_BANDWIDTHS, *rates):
        if key in values and values[key].low <= 0:
            yield f"{key} is 0: expected more than 0"
    for key in ("limits.store_timeout", "limits.rendezvous_timeout"):
        if key in values and values[key].value < 1e-6:
            yield f"{key} is {values[key].value:g} s: expected at least 1us"
    most = {"kernel.syn_retries": MAX_SYN_RETRIES, "limits.connect_retries": MAX_CONNECT_RETRIES}
    for key in most:
        if key in values and (values[key].value % 1 or values[key].value > most[key]):
            yield f"{key} is {values[key].value:g}: expected a whole number up to {most[key]:,}"
    if "latency.within_rack" in values and cluster.hosts_per_rack == 1:
        yield "latency.within_rack needs a hosts_per_rack above 1"


def check_simulated_ranks(nranks: int) -> None:
    """Raise UsageError if there are too many ranks to simulate."""
    if nranks > MAX_SIMULATED_RANKS:
        raise UsageError(
            f"-np {nranks}: at most {MAX_SIMULATED_RANKS:,} ranks can be simulated or projected\n"
            "For more ranks, `emucoll profile --target` extrapolates from smaller sizes."
        )


def sequential_hosts(nranks: int, ranks_per_host: RanksPerHost) -> Hosts:
    """Return the hosts of ranks that fill one host after another."""
    sizes = HostMap(nranks, ranks_per_host).sizes
    return np.repeat(np.arange(len(sizes), dtype=np.int64), sizes)
