"""The keys of a cluster's file: the kind of each value, and what it means."""

from typing import NamedTuple

from emucoll.harness.spec.profiles import job_keys
from emucoll.harness.spec.profiles.loader import Kind


class Key(NamedTuple):
    """What a key of a cluster's file holds."""

    kind: Kind
    meaning: str
    """One or two sentences for the template that `emucoll clusters NAME` prints."""
    example: str | None = None
    """None if every cluster must have the key. Otherwise the value that the template shows for a
    cluster without it, which is the default if there is one.
    """
    needs: str | None = None
    """Another key, without which this one is refused."""


def _loop(what: str) -> Key:
    return Key("time", f"One iteration of {what}, if it differs from cpu.iteration.", "0.7ns")


MAIN_KEYS = {
    "hosts": Key("count", "The number of hosts."),
    "gpus_per_host": Key("count", "The number of GPUs per host. Each runs one rank."),
    "kernel.somaxconn": Key("count", "The size of an accept queue: sysctl net.core.somaxconn."),
    "limits.nofile": Key("count", "A job's limit on open files per process: ulimit -n.", "1024"),
    "kernel.release": Key(
        "text", "The Linux release (uname -r), which decides when a lost SYN is sent again.", "6.5"
    ),
    "latency.between_hosts": Key(
        "time", "The one-way latency of TCP between two hosts: about half of what ping shows."
    ),
    "nvlink_multicast": Key("text", "Whether hosts have NVLink multicast (NVLS): yes or no.", "no"),
}
"""The keys that matter most, and that a user can look up in a minute."""
_COMMUNICATORS = {
    "first_init": "a process's first communicator",
    "later_init": "each later communicator",
    "split_init": "each split",
}
_JOB_KEYS = {
    job_keys.VERSION: Key("text", "The NCCL release that `project` uses by default.", "2.27.7"),
    job_keys.CHANNELS: Key("count", "NCCL's channels, if they differ from the plan's.", "16"),
    job_keys.LOGGED_RANKS: Key("count", "The number of ranks of the logged job.", "16"),
    job_keys.SKEW: Key("text", "The ranks' start times, as in --start-skew.", "uniform:0s"),
    job_keys.SKEW_FACTOR: Key("number", "A factor for that skew, which may have a range.", "1"),
    **{
        f"{kind}.{timer}": Key(
            "time",
            f"The time that {_COMMUNICATORS[kind]} takes in NCCL's timer `{timer}`, in addition "
            "to the plan's steps.",
            "0s",
        )
        for kind in job_keys.INIT_KINDS
        for timer in job_keys.TIMERS
    },
}
"""The keys that `emucoll calibrate --from-logs` writes."""
KEYS = MAIN_KEYS | {
    "hosts_per_rack": Key("count", "The number of hosts per rack.", "1"),
    "latency.within_host": Key("time", "The one-way latency of TCP within one host."),
    "latency.within_rack": Key(
        "time", "The one-way latency of TCP within one rack.", "30us", needs="hosts_per_rack"
    ),
    "latency.jitter": Key("time", "The mean of a message's random extra delay.", "0us"),
    "latency.jitter_distribution": Key(
        "text", "The distribution of that delay: exponential, lognormal or uniform.", "exponential"
    ),
    "network.bandwidth": Key("bandwidth", "The TCP bandwidth of one process, in bytes per second."),
    "network.loopback_bandwidth": Key(
        "bandwidth", "The same within a host, if it differs from network.bandwidth.", "3GB/s"
    ),
    "network.link_bandwidth": Key(
        "bandwidth", "The bandwidth of the link that a host's ranks share.", "12.5GB/s"
    ),
    "network.peer_connect": Key(
        "time", "NCCL's time to connect one more peer for a script's gather or all-to-all.", "2ms"
    ),
    "storage.total_bandwidth": Key(
        "bandwidth", "The bandwidth of the shared file system, for a script's files.", "2TB/s"
    ),
    "storage.host_bandwidth": Key(
        "bandwidth", "The bandwidth of one host to that file system, or to its own disk.", "4GB/s"
    ),
    "storage.metadata_rate": Key(
        "number", "The calls such as open and stat that it serves per second.", "192000"
    ),
    "storage.call_time": Key("time", "The time of one such call on an idle file system.", "500us"),
    "cpu.write": Key("time", "The CPU time to send a small message."),
    "cpu.read": Key("time", "The CPU time to receive a small message."),
    "cpu.contention": Key(
        "time",
        "The extra CPU time to send or receive on a socket that is used in both directions.",
        "0us",
    ),
    "cpu.store_read": Key(
        "time",
        "The store's CPU time to read requests from a socket, if it differs from cpu.read.",
        "18us",
    ),
    "cpu.connect": Key("time", "The CPU time to open and close a connection."),
    "cpu.accept": Key("time", "The CPU time to accept and close a connection."),
    "cpu.listen": Key("time", "The CPU time to open a listener."),
    "cpu.iteration": Key(
        "time", "The CPU time of one innermost iteration of NCCL's loops over ranks."
    ),
    "loops.ring_check": _loop("the check that every ring contains all ranks"),
    "loops.same_process": _loop("the search for ranks that share a process"),
    "loops.duplicate_gpu": _loop("the search for ranks that share a GPU"),
    "loops.node_numbering": _loop("the numbering of hosts"),
    "loops.split_sort": _loop("the sorting of ranks in a split"),
    "pytorch.new_group": Key(
        "time", "The CPU time of a call of new_group by a rank that is not a member.", "10us"
    ),
    "pytorch.new_group_rank": Key(
        "time", "The CPU time that this call adds for each rank that it lists.", "160ns"
    ),
    "store.parse": Key("time", "The store's CPU time to parse a key of a batch.", "120ns"),
    "store.lookup": Key("time", "The store's CPU time to look up a key of a batch.", "370ns"),
    "store.copy": Key("time", "The store's CPU time to copy a byte of a value again.", "1.2ns"),
    "store.client_send": Key("time", "A client's CPU time to send a key of a batch.", "550ns"),
    "store.client_receive": Key("time", "A client's CPU time to receive a batch's value.", "4.3us"),
    **_JOB_KEYS,
    "kernel.syn_retries": Key("count", "How often a lost SYN is sent again: tcp_syn_retries.", "6"),
    "limits.host_memory": Key("size", "The memory of one host, which its ranks share.", "2000GB"),
    "limits.gpu_memory": Key("size", "The memory of one GPU, as CUDA reports it.", "81079MiB"),
    "limits.store_timeout": Key(
        "time", "The store's timeout. torchtitan and NCCLX have 300s.", "600s"
    ),
    "limits.rendezvous_timeout": Key("time", "The timeout of torchrun's rendezvous.", "900s"),
    # A count must be 1 or more, and this may be 0.
    "limits.connect_retries": Key("number", "NCCL_SOCKET_RETRY_CNT, since NCCL 2.24.", "34"),
    "limits.connect_retry_sleep": Key("time", "NCCL_SOCKET_RETRY_SLEEP_MSEC, as a time.", "100ms"),
}
"""All keys, in the order of the template."""
HOST_BANDWIDTHS = ("network.loopback_bandwidth", "network.link_bandwidth")
"""The keys that a file does not inherit from a built-in cluster. They were added after users had
written such files, which keep their results.
"""
