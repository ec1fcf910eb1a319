"""Series of runs, which differ only in their number of ranks, and names for them."""

import msgspec

from emucoll.harness.spec.run import Spec


def series_key(spec: Spec) -> Spec:
    """Return a spec that is the same for all runs of a series, which differ only in their number of
    ranks. That number, the values that depend on it and the output folders are blanked.
    """
    # Groups that follow from a layout depend on the number of ranks, and so does the default
    # handshake timeout.
    groups = () if spec.group_layout else spec.groups
    return msgspec.structs.replace(
        spec, groups=groups, nranks=0, handshake_s=0.0, out=None, leave=None
    )


def series_names(specs: tuple[Spec, ...]) -> dict[Spec, str]:
    """Return a name for each series of runs among `specs`, by its `series_key`. The name says what
    the series runs, and the options in which the series differ from each other.
    """
    series = list(dict.fromkeys(map(series_key, specs)))
    differing_fields = [
        field
        for field in Spec.__struct_fields__
        if field not in ("plan", "plan_file", "formation", "allgather")  # the label has these
        and len({repr(getattr(key, field)) for key in series}) > 1
    ]
    return {key: " ".join([key.label, *_format_fields(key, differing_fields)]) for key in series}


def _format_fields(spec: Spec, fields: list[str]) -> list[str]:
    """Return a text such as `record-bytes 64` for each of these fields that is not None."""
    values = ((field, getattr(spec, field)) for field in fields)
    return [f"{field.replace('_', '-')} {value}" for field, value in values if value is not None]
