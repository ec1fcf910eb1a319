"""The default runs and gates of a library, and what they verify.

`small_check` and `check_at_target` return the content of a check file. The small runs are made in
the order of the list, by both revisions at the same time, until one fails. Their gates are judged
in order, too. A time gate that seems to pass gets its repeats only after the target.
A rise of a count that is the same for each rank
at two or more sizes of a series is decided by the times at the target (see `constant_rises`).

The candidate then makes the runs of the target, one after the other. Their time gates compare the
lowest of up to three values, without a confidence interval. If such a run has the name of a small
series with two sizes or more, the base is first projected from that series, and runs the target
only if a gate does not pass against the projection (see `large_runs`). `defaults` adds the
deadlines and `--start-skew`, and drops the small runs above `--target` or `--max-np`.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from emucoll.errors import UsageError
from emucoll.harness.formatting import join_words
from emucoll.harness.results.schema import RunResult
from emucoll.harness.spec.run import NO_ALLGATHER, Spec

_LAST_RANK = 4095


def small_check(given: Mapping[str, str]) -> dict[str, Any]:
    """Return the runs and the gates below the target."""
    if "build" not in given:
        raise UsageError("--library needs --build, since each revision has to build its own")
    counts = ["channels", "allgathers", "record_bytes", "gpu_calls", "device_bytes"]
    counts += ["chain", "warnings*"]
    bootstrap = {**given, "real": "bootstrap"}
    one = {**given, "real": "one"}
    return {
        "runs": [
            {**given, "name": "all ranks", "np": 16},
            {**one, "name": "at scale", "np": "1024..16384"},
            # All ranks of the last host need the memory of the job's size, so it is smaller.
            {**one, "name": "last rank", "np": _LAST_RANK + 1, "real-ranks": _LAST_RANK},
            {**bootstrap, "name": "bootstrap", "np": 1024},
            {**given, "name": "partial host", "np": 12, "ranks-per-host": "8,4"},
            {**bootstrap, "name": "uneven size", "np": 1000},
            {**bootstrap, "name": "root", "np": 16384, "allgather": "none"},
        ],
        "gates": [
            {
                "exact": [
                    "messages",
                    "bytes",
                    "connections",
                    *(f"library.{name}" for name in counts),
                ]
            },
            {"exact": "library.root_descriptors", "slack": 64},
            {"law": ["library.gpu_calls", "ranks.bytes"], "of": "at scale", "at-most": "base"},
            {"time": "library.cpu_s", "of": "at scale"},
            {"time": "library.peak_rss_bytes", "of": "at scale", "above-base": "2%"},
            {"time": "formation_s", "of": "root"},
            {"time": "root.cpu_s", "of": "root", "above-base": "100%"},
        ],
    }


def check_at_target(given: Mapping[str, str], target: int) -> dict[str, Any]:
    """Return the runs and the gates at the target."""
    whole_hosts = target - target % 8
    return {
        "runs": [
            {**given, "name": "root", "real": "bootstrap", "np": target, "allgather": "none"},
            {
                **given,
                "name": "at scale",
                "real": "one",
                "np": whole_hosts,
                "real-ranks": whole_hosts - 1,
            },
        ],
        "gates": [
            {"exact": "library.warnings*"},
            {"exact": "library.root_descriptors", "slack": 64},
            {"time": "formation_s", "of": "root"},
            {"time": "library.cpu_s", "of": "at scale", "above-base": "50%"},
            {"time": "library.peak_rss_bytes", "of": "at scale"},
        ],
    }


def verified(specs: Sequence[Spec]) -> Iterator[str]:
    """Say what these finished runs have verified."""
    if rings := [spec.nranks for spec in specs if spec.real == "bootstrap"]:
        yield f"{max(rings):,} real ranks formed their ring."
    if alone := [spec.nranks for spec in specs if spec.real == "one"]:
        yield f"One real rank initialized in a job of {max(alone):,} ranks."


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
        text += " In the other runs of the library, only one rank was real, and its root was not."
    yield f"{text} No collective ran."
