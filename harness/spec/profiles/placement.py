"""Places the ranks of a job on the hosts of a cluster."""

import math
import os
from pathlib import Path

import numpy as np

from emucoll.errors import UsageError
from emucoll.harness.spec.profiles.clusters import Cluster, Hosts, sequential_hosts
from emucoll.harness.spec.profiles.rank_order import read_rank_order
from emucoll.hosts import RanksPerHost

NAMED_ORDERS = ("host", "rack", "random")
"""The rank orders that have a name. `assign_hosts` explains them."""


def assign_hosts(
    order: str, nranks: int, cluster: Cluster, seed: int, ranks_per_host: RanksPerHost | None = None
) -> Hosts:
    """Return the host of each rank.

    `host` fills one host after another. `rack` deals the ranks of each rack to its hosts in turns.
    `random` shuffles the ranks over all hosts in use. A file names the host of each rank. Raises
    UsageError.
    """
    per_host = cluster.gpus_per_host
    sequential = sequential_hosts(nranks, ranks_per_host or per_host)
    if order == "host":
        return sequential
    # `rack` and files assume the cluster's own number of ranks per host; `random` only shuffles.
    if ranks_per_host not in (None, per_host) and order != "random":
        raise UsageError(
            f"--rank-order {order} cannot be combined with --ranks-per-host, because it decides "
            "itself which ranks share a host"
        )
    if order == "rack":
        return _round_robin_hosts(nranks, per_host, cluster.hosts_per_rack)
    if order == "random":
        return np.random.default_rng(seed).permutation(sequential)
    looks_like_file = "/" in order or Path(order).suffix or os.path.isfile(order)
    if not looks_like_file:
        raise UsageError(f"--rank-order {order}: expected {', '.join(NAMED_ORDERS)} or a file")
    return read_rank_order(order, nranks, cluster)


def _round_robin_hosts(nranks: int, per_host: int, hosts_per_rack: int) -> Hosts:
    """Return the host of each rank if the ranks of each rack are dealt to its hosts in turn. Raises
    UsageError if the cluster has no racks.
    """
    if hosts_per_rack == 1:
        raise UsageError(
            "--rank-order rack: the cluster has no racks. Set hosts_per_rack in its file."
        )
    hosts = []
    ranks_per_rack = per_host * hosts_per_rack
    for first_rank in range(0, nranks, ranks_per_rack):
        rack_ranks = min(nranks - first_rank, ranks_per_rack)  # the last rack may not be full
        rack_hosts = math.ceil(rack_ranks / per_host)
        first_host = first_rank // per_host
        hosts.append(first_host + np.arange(rack_ranks, dtype=np.int64) % rack_hosts)
    return np.concatenate(hosts)
