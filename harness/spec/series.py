"""Series of runs, which differ only in their number of ranks, and names for them."""

import msgspec

from emucoll.harness.spec.run import Spec


def series_key(spec: Spec) -> Spec:
    """Return a spec that is the same for all runs of a series: without the number of ranks, and
    without the values that depend on it.
    """
    groups = () if spec.group_layout else spec.groups
    return msgspec.structs.replace(
        spec, groups=groups, nranks=0, handshake_s=0.0, out=None, leave=None
    )


def series_names(specs: tuple[Spec, ...]) -> dict[Spec, str]:
    """Return a name for each series: what it runs, and the options in which it differs from the
    others.
    """
    series = list(dict.fromkeys(map(series_key, specs)))
    differing = [
        field
        for field in Spec.__struct_fields__
        if field not in ("plan", "formation", "allgather")  # the label has these
        and len({repr(getattr(key, field)) for key in series}) > 1
    ]
    return {key: " ".join([key.label, *_format_fields(key, differing)]) for key in series}


def _format_fields(spec: Spec, fields: list[str]) -> list[str]:
    """Return a text such as `record-bytes 64` for each of these fields that is not None."""
    values = ((field, getattr(spec, field)) for field in fields)
    return [f"{field.replace('_', '-')} {value}" for field, value in values if value is not None]
