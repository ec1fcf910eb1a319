"""The default runs of a library, and what they verify.

`small_check` and `check_at_target` return the content of a check file. The runs are made in the
order of their lists, until one fails. `defaults` adds the deadlines and `--start-skew`, and drops
the small runs above `--target` or `--max-np`.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from emucoll.errors import UsageError
from emucoll.harness.formatting import join_words
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.check.default_gates import gates_for
from emucoll.harness.spec.library_bootstrap import DEFAULT_CLUSTER
from emucoll.harness.spec.options.option import TIME
from emucoll.harness.spec.run import NO_ALLGATHER, Spec

_GROUPS = Path(__file__).with_name("library_groups.json")
"""A split of 15 ranks into groups of odd sizes. They reach across hosts, their keys are not in the
order of the ranks, one has a single rank, and two ranks are in none.
"""
_RING = {"real": "bootstrap", "allgather": NO_ALLGATHER}
_RING_SIZES = "256,4096,16384"
_ROOTS = 7
"""It leaves a remainder at each of the default sizes."""
_GPUS = 8
_ODD_HOSTS, _INNER_HOST = 12301, 10240
"""The first and the last host are a root or a leaf of NCCL's trees. This one has a parent and two
children, among a prime number of hosts that is just above the target's.
"""


def _one_rank(rank: int, nranks: int, gpus: int) -> dict[str, Any]:
    """Return a run in which a rank initializes among impersonated ones, and splits off its host."""
    run = {"real": "one", "np": nranks, "real-ranks": rank, "ranks-per-host": gpus}
    return {**run, "groups": f"host={gpus},rail={nranks // gpus}"}


def small_check(given: Mapping[str, str]) -> dict[str, Any]:
    """Return the runs and the gates below the target."""
    if "build" not in given:
        raise UsageError("--library needs --build, since each revision has to build its own")
    bootstrap, one = {"real": "bootstrap"}, {"real": "one"}
    # These runs take seconds, so a hang need not use up the deadline of a large one.
    all_real = {"real": "all", "deadline": f"{TIME.parse(given['deadline']) / 3:g}s"}
    runs: list[dict[str, Any]] = [
        # A simulated hang shows at once, while real processes wait for their deadline.
        {"name": "odd size", **bootstrap, "np": "63,1001", "ranks-per-host": 7},
        {"name": "bootstrap", **bootstrap, "np": "128,1024"},
        {"name": "several roots", **_RING, "np": _RING_SIZES, "roots": _ROOTS},
        {"name": "single rank", **all_real, "np": 1},
        {"name": "all ranks", **all_real, "np": "2,16"},
        {"name": "partial host", **all_real, "np": 12, "ranks-per-host": "8,4"},
        {"name": "split", **all_real, "np": 15, "ranks-per-host": 3, "groups": str(_GROUPS)},
        {"name": "real roots", **all_real, "np": 8, "roots": 3},
        # Three hosts are no power of two, and `std::sort` is stable for up to 16 ranks.
        {"name": "in use", **all_real, "np": 3 * _GPUS, "exercise": True},
        {"name": "root", **_RING, "np": _RING_SIZES},
        {"name": "first rank", **_one_rank(0, 4096, _GPUS)},
        {"name": "last rank", **one, "np": 4096, "real-ranks": 4095},
        {"name": "at scale", **one, "np": "1024..16384"},
        {"name": "inner rank", **_one_rank(2 * _INNER_HOST, 2 * _ODD_HOSTS, gpus=2)},
    ]
    return {
        "runs": [{**given, **run} for run in runs],
        "gates": gates_for("library", "small", runs),
    }


def check_at_target(given: Mapping[str, str], target: int) -> dict[str, Any]:
    """Return the runs and the gates at the target."""
    ring: dict[str, Any] = {**_RING, "np": target}
    if target % _GPUS:
        ring["ranks-per-host"] = f"{_GPUS},{_GPUS - 1}"  # only unequal hosts may be partly filled
        ring["cluster"] = f"{DEFAULT_CLUSTER}+hosts={target // (_GPUS - 1) + 1}"
    runs: list[dict[str, Any]] = [
        {"name": "root", **ring},
        # Each rank of the last host needs the time and the memory of the job's size. Two are enough
        # to run the code within a host, and take no longer than one on two cores.
        {"name": "last rank", **_one_rank(target - 1, target, math.gcd(target, 2))},
        # Rank 0 has work of its own, and is the only real one, so its hosts can be full.
        {"name": "first rank", **_one_rank(0, target, math.gcd(target, _GPUS))},
        {"name": "several roots", **ring, "roots": _ROOTS},
    ]
    return {
        "runs": [{**given, **run} for run in runs],
        "gates": gates_for("library", "target", runs),
    }


def verified(specs: Sequence[Spec]) -> Iterator[str]:
    """Say what these finished runs have verified."""
    bootstraps = [spec for spec in specs if spec.real == "bootstrap"]
    if bootstraps:
        nranks = max(spec.nranks for spec in bootstraps)
        roots = max(spec.roots or 1 for spec in bootstraps if spec.nranks == nranks)
        with_roots = f", with one root and with {roots}" if roots > 1 else ""
        yield f"{nranks:,} real ranks formed their ring{with_roots}."
    if gathering := {spec.nranks for spec in bootstraps if spec.allgather != NO_ALLGATHER}:
        odd = max((nranks for nranks in gathering if nranks % 2), default=None)
        sizes = [f"{nranks:,}" for nranks in sorted({max(gathering), odd or max(gathering)})]
        yield f"{join_words(sizes)} real ranks ran the bootstrap's AllGathers."
    if bootstraps and len(bootstraps) == len(specs):
        yield "Nothing after the bootstrap was checked."
    if alone := [spec for spec in specs if spec.real == "one"]:
        nranks = max(spec.nranks for spec in alone)
        ranks = {rank for spec in alone if spec.nranks == nranks for rank in spec.real_ranks}
        who = "The first and the last rank" if ranks >= {0, nranks - 1} else "One real rank"
        yield f"{who} initialized in a job of {nranks:,} ranks."
    if splits := [spec.nranks for spec in specs if spec.real == "all" and spec.groups]:
        yield f"{max(splits):,} real ranks split their communicator."
    if in_use := [spec.nranks for spec in specs if spec.exercise]:
        yield f"{max(in_use):,} real ranks connected for an AllReduce and an all-to-all."


def unchecked(specs: Sequence[Spec], _: Sequence[RunResult]) -> Iterator[str]:
    """Say with how many real ranks each part of a library has run."""
    together = [spec for spec in specs if spec.real != "one"]
    parts = {
        "the root and the formation of the ring": together,
        "the bootstrap's AllGathers": [spec for spec in together if spec.allgather != NO_ALLGATHER],
        "the rest of the initialization": [spec for spec in together if spec.real == "all"],
    }
    sizes = (
        f"{max((spec.nranks for spec in runs), default=0):,} for {part}"
        for part, runs in parts.items()
    )
    text = f"The most real ranks that ran together were {join_words(list(sizes))}."
    if len(together) < len(specs):
        text += " In the other runs of the library, only one host was real, and its root was not."
    yield f"{text} No collective moved data."
    yield "It is not known which changed lines of the library have run."
