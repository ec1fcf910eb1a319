"""Compares the model of a host's link with real runs over links of a limited rate.

    python -m benchmarks.shared_link [--repeat K]

The hosts are three network namespaces with eight ranks each, and a token bucket (tc tbf) limits
what each of them sends. The rate is so low that the links, and not the CPUs, set the time. No value
of the model is fitted to these runs. It needs root and iproute2.
"""

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.cluster.lab import HEAD, HOSTS, Lab, lab_in

RANKS_PER_HOST, RECORD_BYTES = 8, 64 * 1024
LINK_BITS_PER_S = 10_000_000
PAYLOAD_BYTES_PER_S = round(LINK_BITS_PER_S / 8 * 1448 / 1514)
"""A frame of 1,514 bytes carries 1,448 bytes of a TCP stream with timestamps."""
SHARED = f"ethernet-64+link_bandwidth={PAYLOAD_BYTES_PER_S}B"
UNSHARED = f"ethernet-64+bandwidth={PAYLOAD_BYTES_PER_S}B+link_bandwidth=none"
"""The model in which each rank has a link of that rate to itself."""
ALLGATHERS = (
    "ring",
    "ring-bidir",
    "hierarchical",
    "tests.planted.allgathers:largest_near",
    "recursive-doubling",
    "bruck",
    "tests.planted.allgathers:largest_far",
)


def limit_links(lab: Lab) -> None:
    """Limit what each host sends. The queue is long enough that no packet is dropped."""
    bucket = f"tbf rate {LINK_BITS_PER_S}bit burst 16kb limit 32mb"
    for host in HOSTS:
        lab.shell(host, f"tc qdisc add dev eth0 root {bucket}")


def run(allgather: str, options: Sequence[str], prefix: Sequence[str] = ()) -> dict:
    """Return the result of one run."""
    job = ("-np", len(HOSTS) * RANKS_PER_HOST, "--record-bytes", RECORD_BYTES)
    command = [sys.executable, "-m", "emucoll", "run", *map(str, job), "--allgather", allgather]
    ended = subprocess.run([*prefix, *command, *options, "--json"], capture_output=True, text=True)
    if ended.returncode:
        sys.exit(ended.stderr)
    return json.loads(ended.stdout)


def measured_s(lab: Lab, allgather: str) -> float:
    """Return the time of an AllGather on the lab's hosts."""
    result = run(allgather, lab.flags, prefix=lab.enter(HEAD))
    # Only then are the emulated hosts the same as the namespaces.
    assert [host["ranks"] for host in result["hosts"]] == [RANKS_PER_HOST] * len(HOSTS)
    return result["allgathers"][-1]["seconds"]


def simulated_s(cluster: str, allgather: str) -> float:
    """Return the time of an AllGather in the model."""
    return run(allgather, ("--world", "virtual", "--cluster", cluster))["allgathers"][-1]["seconds"]


def main() -> None:
    """Print a row for each AllGather, with its times in seconds."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeat", type=int, default=3)
    repeats = parser.parse_args().repeat
    print(f"{'AllGather':<20}{'median':>8}{'range':>14}{'model':>8}{'error':>8}{'unshared':>10}")
    with tempfile.TemporaryDirectory(prefix="lab") as folder, lab_in(Path(folder)) as lab:
        limit_links(lab)
        for allgather in ALLGATHERS:
            times_s = sorted(measured_s(lab, allgather) for _ in range(repeats))
            median_s, model_s = statistics.median(times_s), simulated_s(SHARED, allgather)
            print(
                f"{allgather.rpartition(':')[2]:<20}{median_s:>8.3f}"
                f"{times_s[0]:>8.3f}-{times_s[-1]:.3f}{model_s:>8.3f}"
                f"{model_s / median_s - 1:>+8.1%}{simulated_s(UNSHARED, allgather):>10.3f}",
                flush=True,
            )


if __name__ == "__main__":
    main()
