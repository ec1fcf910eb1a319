"""Suggestions for unknown names: the nearest known name, and all that there are.

Every command that takes a name uses these words. The known names are an argument, so this module
needs no registry.
"""

import difflib
from collections.abc import Iterable

from emucoll.errors import UsageError
from emucoll.harness.spec.releases import nearest_release, release_of, without_release
from emucoll.harness.spec.user_text import quoted


def suggest_name(name: str, names: Iterable[str], ending: str = "") -> str:
    """Return a suggestion such as `did you mean 'ring'? (there are: ring, ring-pipelined)`, without
    the question if no name is similar. `ending` is a text that may follow a name.
    """
    known = sorted(set(names))
    if not known:
        return "(there are none)"
    there_are = f"(there are: {', '.join(known)}{f', some with {ending}' if ending else ''})"
    candidates = [*known, *(each + ending for each in known)] if "+" in name else known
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
    if not release_of(wanted):
        return []
    form = without_release(wanted)
    found = nearest_release(release_of(wanted), [n for n in names if without_release(n) == form])
    return [] if found is None else [found]


def unknown_name_error(what: str, name: str, names: Iterable[str], ending: str = "") -> UsageError:
    """Return the error for an unknown name of a `what`, such as "formation" or "AllGather"."""
    return UsageError(f"no {what} is called {quoted(name)}: {suggest_name(name, names, ending)}")
