"""Release numbers in names such as `nccl-2.27.7`, compared as numbers: 2.26 is nearer to 2.27 than
to 2.28.
"""

import re
from collections.abc import Iterable

Release = tuple[int, ...]
"""The numbers of a release, such as (2, 27, 7)."""


_RELEASE = re.compile(r"\d{1,9}(?:\.\d{1,9})+")


def parse_release(text: str) -> Release:
    """Return the first number with dots in `text`: for `NCCL 2.27.3+cuda12.9` that is (2, 27, 3).
    It is empty if there is none.
    """
    match = _RELEASE.search(text)
    return tuple(map(int, match[0].split("."))) if match else ()


def without_release(text: str) -> str:
    """Return the text with its release replaced by `*`: `nccl-*+multiroot` for
    `nccl-2.27.7+multiroot`.
    """
    return _RELEASE.sub("*", text, count=1)


def nearest_release(wanted: Release, names: Iterable[str]) -> str | None:
    """Return the name whose release is nearest to `wanted`, or None if no name has a release.

    The major release counts first, then the minor one, then the patch. Of two minor releases that
    are equally far, the later one is nearer.
    """
    releases = {name: parse_release(name) for name in names}

    def distance(name: str) -> tuple[int, ...]:
        """Return a key by which releases sort from the nearest to the farthest."""
        major, minor, patch = (*releases[name], 0, 0)[:3]  # missing numbers count as 0
        wanted_major, wanted_minor, wanted_patch = (*wanted, 0, 0, 0)[:3]
        is_earlier = (major, minor) < (wanted_major, wanted_minor)
        # Of an earlier minor release, the last patch is the nearest.
        patch_distance = -patch if is_earlier else abs(patch - wanted_patch)
        return abs(major - wanted_major), abs(minor - wanted_minor), is_earlier, patch_distance

    return min((name for name in releases if releases[name]), key=distance, default=None)
