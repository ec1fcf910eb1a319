"""Expand options that may be lists into one job for each combination of their values."""

from itertools import product
from math import prod
from typing import Any

from emucoll.errors import UsageError
from emucoll.harness.resilience.ft.spec import FtSpec, check

LISTABLE_OPTIONS = (
    "replicas",
    "spares",
    "join_timeout_s",
    "heartbeat_timeout_s",
    "collective_timeout_s",
    "quorum_timeout_s",
)
"""The options of which a user may give several values, by their field in `FtSpec`."""
MAX_CHOICES = 1000
"""The largest number of jobs that one command compares."""


def specs_of(options: dict[str, Any]) -> list[FtSpec]:
    """Return one checked job for each combination of the listed values in `options`.

    Raises UsageError if a job is invalid, if there are more than MAX_CHOICES of them, or if
    several are to run over real sockets.
    """
    values = [options[name] for name in LISTABLE_OPTIONS]
    choices = [value if isinstance(value, tuple) else (value,) for value in values]
    count = prod(map(len, choices))
    if count > MAX_CHOICES:
        raise UsageError(f"these lists are {count} jobs: expected at most {MAX_CHOICES}")
    specs = [
        FtSpec(**{**options, **dict(zip(LISTABLE_OPTIONS, chosen, strict=True))})
        for chosen in product(*choices)
    ]
    if count > 1 and specs[0].world != "virtual":
        raise UsageError(
            f"these lists are {count} jobs: --world virtual simulates them one after another, "
            "but over real sockets one command runs only one job"
        )
    for spec in specs:
        check(spec)
    return specs
