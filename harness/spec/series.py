"""Series of runs, which differ only in their number of ranks, and names for them."""

from collections.abc import Collection, Iterable

import msgspec

from emucoll.harness.spec.library import MAX_ALL_REAL_BY_DEFAULT
from emucoll.harness.spec.run import Spec

_IN_THE_LABEL = ("plan", "plan_file", "formation", "allgather", "library", "real", "program")


def series_key(spec: Spec) -> Spec:
    """Return a spec that is the same for all runs of a series, which differ only in their number of
    ranks. That number, the values that depend on it and the output folders are blanked, and so is
    the plan's revision, which only the later runs of a resumed sweep name.
    """
    # Groups that follow from a layout depend on the number of ranks, and so does the default
    # handshake timeout.
    groups = () if spec.group_layout else spec.groups
    return msgspec.structs.replace(
        spec, groups=groups, nranks=0, handshake_s=0.0, out=None, leave=None, plan_revision=None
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
    libraries = library_names({key.library for key in series if key.library is not None})
    names = {}
    for key in series:
        label = _label(key, series)
        if key.library is not None:
            label = f"{libraries[key.library]} real {key.real}"
        names[key] = " ".join([label, *_format_fields(key, differing_fields)])
    return names


def library_names(paths: Collection[str]) -> dict[str, str]:
    """Return a short name for each of these different paths: the part in which they differ, such as
    `old` and `new` for `old/lib/libnccl.so` and `new/lib/libnccl.so`. A single path gets its file's
    name.
    """
    parts = {path: path.split("/") for path in paths}
    shortest = min(map(len, parts.values()), default=0)
    # The limits leave each name at least one part.
    start = min(_count_shared_parts(parts.values()), shortest - 1)
    end = min(_count_shared_parts(own[::-1] for own in parts.values()), shortest - 1 - start)
    return {path: "/".join(own[start : len(own) - end]) for path, own in parts.items()}


def _count_shared_parts(paths: Iterable[list[str]]) -> int:
    """Return how many parts all paths have in common at their beginning."""
    is_shared = [len(set(parts)) == 1 for parts in zip(*paths, strict=False)]
    return [*is_shared, False].index(False)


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
        "some sizes have all ranks real and others only one; by default that changes above "
        f"{MAX_ALL_REAL_BY_DEFAULT} ranks. The former count all ranks' work and time the waiting, "
        "the latter count one rank's and time its CPU, so they are two series. --real one (in a "
        'file: real = "one") makes them one'
    )


def _label(spec: Spec, series: list[Spec]) -> str:
    """Return what the spec runs. A plan file that has changed between series is named with the
    fingerprint of its content.
    """
    contents = {other.plan_file for other in series if other.plan == spec.plan}
    if spec.plan_file is None or len(contents) == 1:
        return spec.label
    return f"{spec.label} (content {spec.plan_file.fingerprint})"


def _format_fields(spec: Spec, fields: list[str]) -> list[str]:
    """Return a text such as `record-bytes 64` for each of these fields that is not None."""
    values = ((field, getattr(spec, field)) for field in fields)
    return [f"{field.replace('_', '-')} {value}" for field, value in values if value is not None]
