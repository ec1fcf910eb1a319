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
    differ = [
        name
        for name in Spec.__struct_fields__
        if name not in ("plan", "formation", "allgather")
        and len({repr(getattr(each, name)) for each in series}) > 1
    ]
    return {each: " ".join([each.label, *_format_options(each, differ)]) for each in series}


def _format_options(spec: Spec, names: list[str]) -> list[str]:
    """Return the options of these names, with their values, if they are given."""
    told = ((name, getattr(spec, name)) for name in names)
    return [f"{name.replace('_', '-')} {value}" for name, value in told if value is not None]
