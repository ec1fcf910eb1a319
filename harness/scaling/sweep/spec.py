"""The spec of a sweep, and the runs that it consists of."""

import hashlib
import random
import re
from typing import NamedTuple

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.spec.launch import reject_attach
from emucoll.harness.spec.options.grids import check_run_count
from emucoll.harness.spec.options.option import field_defaults
from emucoll.harness.spec.options.run import RUN_OPTIONS_BY_KEY
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.series import series_key, series_names
from emucoll.harness.spec.workloads import workload_of

MAX_REPEATS = 1000
"""The largest number of times that a sweep makes each run."""
_FIRST_RELEASE_FIELDS = {
    *("nranks", "plan", "formation", "allgather", "record_bytes", "root", "unique_id", "store"),
    *("channels", "roots", "workers", "ranks_per_host", "start_window", "steps", "groups"),
    *("group_init", "restarts", "seed", "deadline_s", "handshake_s", "external_ranks", "inject"),
    *("ip", "bind", "uid_stagger_rate", "uid_stagger_threshold", "hop_delay_s"),
    *("intra_host_delay_s", "start_skew", "world", "cluster", "out", "record"),
}
"""The fields of Spec that are hashed even with their defaults. Never change this set, or their
order in Spec: stored sweeps would no longer resume.
"""


class SweepSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The runs of a sweep. Each of them is made `repeat` times."""

    runs: tuple[Spec, ...]
    """The options of each run."""
    repeat: int = 1
    seed: int = 1
    """The seed of the random order in which the runs are made."""
    out: str
    """The folder in which the runs are saved."""
    target: int | None = None
    """The number of ranks at which the combinations are ranked. None: the default."""
    cluster: str | None = None
    """The cluster of the target, for runs that have none of their own. None: the default."""
    project: bool | None = None
    """Whether the combinations are projected to the target. None: if there are several."""
    budget_s: float | None = None
    """The CPU time for each simulation of the target. None: the default."""


class Point(NamedTuple):
    """One run of a sweep."""

    id: str
    """The name of the run's folder. It depends only on the spec and the repeat, so that a resumed
    sweep finds the runs that are stored already.
    """
    spec: Spec
    repeat: int
    """The number of the repeat, from 1 on."""


def list_points(sweep: SweepSpec) -> list[Point]:
    """Return all runs of the sweep: every spec for the first repeat, then for the second, and so
    on. Each run's id, `LABEL-NRANKS-HASH.REPEAT`, is the name of its folder.
    """
    return [
        Point(f"{_file_name_label(spec)}-{spec.nranks}-{_hash_spec(spec)}.{repeat}", spec, repeat)
        for repeat in range(1, sweep.repeat + 1)
        for spec in sweep.runs
    ]


def list_combinations(sweep: SweepSpec) -> dict[str, Spec]:
    """Return the largest run of each series, by the name of the series."""
    names = series_names(sweep.runs)
    largest: dict[str, Spec] = {}
    for spec in sweep.runs:
        name = names[series_key(spec)]
        if name not in largest or spec.nranks > largest[name].nranks:
            largest[name] = spec
    return largest


def shuffle_points(sweep: SweepSpec) -> list[Point]:
    """Return the runs in the order in which they are made: shuffled within each repeat, so that a
    machine that becomes slower or faster does not affect the runs of one size alone.
    """
    points = list_points(sweep)
    rng = random.Random(f"sweep {sweep.seed}")
    return sorted(points, key=lambda point: (point.repeat, rng.random()))


def _file_name_label(spec: Spec) -> str:
    """Return what the spec runs, as a part of a file name."""
    return re.sub(r"[^\w.+-]+", "_", workload_of(spec).short_label.replace(" ", "-"))


def _hash_spec(spec: Spec) -> str:
    """Return the short hash by which a resumed sweep recognizes a stored run.

    A field that was added after the first release counts only if it differs from its default, so a
    new option leaves the hashes of stored runs as they are.
    """
    defaults = field_defaults(Spec)
    fields = msgspec.structs.asdict(spec)
    # Options that are no part of a run's identity are hashed as if they had their defaults.
    for option in RUN_OPTIONS_BY_KEY.values():
        if not option.in_sweep_id:
            fields[option.name] = defaults[option.name]
    hashed = {
        name: value
        for name, value in fields.items()
        if name in _FIRST_RELEASE_FIELDS or value != defaults[name]
    }
    return hashlib.blake2b(msgspec.json.encode(hashed), digest_size=4).hexdigest()


def check_sweep(sweep: SweepSpec) -> None:
    """Raise UsageError if the sweep is impossible. Each run's spec was checked when it was
    created.
    """
    if not sweep.runs:
        raise UsageError("there is nothing to run: expected -np N,…, or a file with [[runs]]")
    if not 1 <= sweep.repeat <= MAX_REPEATS:
        raise UsageError(f"--repeat is {sweep.repeat}: expected 1 to {MAX_REPEATS}")
    if not 0 <= sweep.seed < 2**63:
        raise UsageError(f"--seed is {sweep.seed}: expected 0 or more")
    if sweep.budget_s is not None and sweep.budget_s <= 0:
        raise UsageError(f"--budget is {sweep.budget_s:g} s: expected more than 0")
    check_run_count(len(sweep.runs), sweep.repeat)
    # Runs with the same hash would be saved in the same folder.
    if len({*map(_hash_spec, sweep.runs)}) < len(sweep.runs):
        raise UsageError(
            "two runs of the sweep are the same. List each run once, and use --repeat."
        )
    for spec in sweep.runs:
        # `--launcher attach` works only for commands that start a single run.
        reject_attach(spec.launch, "a sweep")
    if sweep.out == "":
        raise UsageError("--out is empty: expected a directory ('.' for this one)")
