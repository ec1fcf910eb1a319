"""Suggestions for unknown names: the nearest known name, and all that there are.

Every command that takes a name uses these words. The known names are an argument, so this module
needs no registry.
"""

import difflib
from collections.abc import Iterable

from emucoll.errors import UsageError
from emucoll.harness.spec.releases import nearest_release, parse_release, without_release
from emucoll.harness.spec.user_text import quoted


def suggest_name(name: str, names: Iterable[str], suffix: str = "") -> str:
    """Return a suggestion such as `did you mean 'ring'? (there are: ring, ring-pipelined)`, without
    the question if no name is similar. `suffix`, such as `+multiroot`, may follow a name.
    """
    known = sorted(set(names))
    if not known:
        return "(there are none)"
    suffix_note = f", some with {suffix}" if suffix else ""
    there_are = f"(there are: {', '.join(known)}{suffix_note})"
    candidates = [*known, *(base + suffix for base in known)] if "+" in name else known
    folded = {candidate.casefold(): candidate for candidate in candidates}
    wanted = name.strip().casefold()
    close = _match_nearest_release(wanted, folded) or difflib.get_close_matches(
        wanted, folded, n=1, cutoff=0.4
    )
    return f"did you mean {folded[close[0]]!r}? {there_are}" if close else there_are


def _match_nearest_release(wanted: str, names: Iterable[str]) -> list[str]:
    """Return the name that differs from `wanted` only in its release, and has the nearest one. The
    list is empty if there is none.
    """
    if not parse_release(wanted):
        return []
    family = [name for name in names if without_release(name) == without_release(wanted)]
    nearest = nearest_release(parse_release(wanted), family)
    return [] if nearest is None else [nearest]


def unknown_name_error(kind: str, name: str, names: Iterable[str], suffix: str = "") -> UsageError:
    """Return the error for an unknown name of this `kind`, such as "formation" or "AllGather"."""
    return UsageError(f"no {kind} is called {quoted(name)}: {suggest_name(name, names, suffix)}")
