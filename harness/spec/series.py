"""Series of runs, which differ only in their number of ranks, and names for them."""

from collections.abc import Iterable

import msgspec

from emucoll.harness.spec.library import MAX_ALL_REAL_BY_DEFAULT
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.workloads import workload_of

_IN_THE_LABEL = (
    *("plan", "plan_file", "formation", "allgather", "library", "real", "program"),
    *("script", "script_args"),
)


def series_key(spec: Spec) -> Spec:
    """Return a spec that is the same for all runs of a series, which differ only in their number of
    ranks. That number, the values that depend on it and the output folders are blanked, and so is
    the plan's revision, which only the later runs of a resumed sweep name.
    """
    # Groups that follow from a layout depend on the number of ranks, and so does the default
    # handshake timeout.
    groups = () if spec.group_layout else spec.groups
    spec = msgspec.structs.replace(spec, groups=groups, nranks=0, handshake_s=0.0)
    return msgspec.structs.replace(
        spec, out=None, leave=None, plan_revision=None, skips_engine=False, unshared_globals=()
    )


def series_names(specs: tuple[Spec, ...]) -> dict[Spec, str]:
    """Return a name for each series of runs among `specs`, by its `series_key`. The name says what
    the series runs, and the options in which the series differ from each other.
    """
    series = list(dict.fromkeys(map(series_key, specs)))
    differing_fields = [
        field
        for field in Spec.__struct_fields__
        if field not in _IN_THE_LABEL and len({repr(getattr(key, field)) for key in series}) > 1
    ]
    return {
        key: " ".join([workload_of(key).identity(series), *format_fields(key, differing_fields)])
        for key in series
    }


def explain_real_switch(specs: Iterable[Spec]) -> str | None:
    """Return an explanation if the sizes of what would be one series are divided between
    `--real all` and `--real one`, as they are by default; otherwise None.
    """
    modes_by_size: dict[Spec, dict[int, str | None]] = {}
    for spec in specs:
        modes = modes_by_size.setdefault(msgspec.structs.replace(series_key(spec), real=None), {})
        # A size that runs in both ways shows that the user knows of the two.
        modes[spec.nranks] = spec.real if modes.get(spec.nranks, spec.real) == spec.real else None
    if not any(set(modes.values()) == {"all", "one"} for modes in modes_by_size.values()):
        return None
    return (
        "Some sizes ran with all ranks real, and others with only one. By default, that changes "
        f"above {MAX_ALL_REAL_BY_DEFAULT} ranks. The two modes measure different things, so they "
        'form two series. To get one series, use --real one, or `real = "one"` in a file.'
    )


def format_fields(spec: Spec, fields: list[str]) -> list[str]:
    """Return a text such as `record-bytes 64` for each of these fields that is not None."""
    values = ((field, getattr(spec, field)) for field in fields)
    return [f"{field.replace('_', '-')} {value}" for field, value in values if value is not None]
