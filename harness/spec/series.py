"""Series of runs, which differ only in their number of ranks, and names for them."""

import msgspec

from emucoll.harness.spec.run import Spec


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
        if field not in ("plan", "plan_file", "formation", "allgather")  # the label has these
        and len({repr(getattr(key, field)) for key in series}) > 1
    ]
    return {
        key: " ".join([_label(key, series), *_format_fields(key, differing_fields)])
        for key in series
    }


def _label(spec: Spec, series: list[Spec]) -> str:
    """Return what the spec runs. A plan file that has changed between series is told by its
    content.
    """
    contents = {other.plan_file for other in series if other.plan == spec.plan}
    if spec.plan_file is None or len(contents) == 1:
        return spec.label
    return f"{spec.label} (content {spec.plan_file.fingerprint})"


def _format_fields(spec: Spec, fields: list[str]) -> list[str]:
    """Return a text such as `record-bytes 64` for each of these fields that is not None."""
    values = ((field, getattr(spec, field)) for field in fields)
    return [f"{field.replace('_', '-')} {value}" for field, value in values if value is not None]
