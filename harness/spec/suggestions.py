"""Suggestions for unknown names: the nearest known name, and all that there are.

Every command that takes a name uses these words. The known names are an argument, so this module
needs no registry.
"""

import difflib
from collections.abc import Iterable

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.spec.releases import nearest_release, parse_release, without_release
from emucoll.harness.spec.user_text import quoted

_CODE_BY_KIND = {
    "plan": ErrorCode.UNKNOWN_PLAN,
    "formation": ErrorCode.UNKNOWN_FORMATION,
    "AllGather": ErrorCode.UNKNOWN_ALLGATHER,
    "cluster": ErrorCode.UNKNOWN_CLUSTER,
}


def suggest_name(name: str, names: Iterable[str], suffix: str = "") -> str:
    """Return a suggestion such as `did you mean 'ring'? (there are: ring, ring-pipelined)`, without
    the question if no name is similar. `suffix`, such as `+multiroot`, may follow a name.
    """
    known = sorted(set(names))
    if not known:
        return "(there are none)"
    suffix_note = f", some with {suffix}" if suffix else ""
    there_are = f"(there are: {', '.join(known)}{suffix_note})"
    # Names with the suffix are suggested only to a user who seems to have typed one.
    candidates = [*known, *(base + suffix for base in known)] if "+" in name else known
    by_folded_name = {candidate.casefold(): candidate for candidate in candidates}
    wanted = name.strip().casefold()
    # Releases are compared as numbers; any other name by its spelling.
    matches = _match_nearest_release(wanted, by_folded_name) or difflib.get_close_matches(
        wanted, by_folded_name, n=1, cutoff=0.4
    )
    return f"did you mean {by_folded_name[matches[0]]!r}? {there_are}" if matches else there_are


def _match_nearest_release(wanted: str, names: Iterable[str]) -> list[str]:
    """Among the names that differ from `wanted` only in their release number, as `nccl-2.27.7` does
    from `nccl-2.26`, find the one with the nearest release. Like `difflib.get_close_matches`,
    return it in a list, which is empty if there is none.
    """
    if not parse_release(wanted):
        return []
    pattern = without_release(wanted).replace("-", "")  # people also type nccl2.27
    family = [name for name in names if without_release(name).replace("-", "") == pattern]
    nearest = nearest_release(parse_release(wanted), family)
    return [] if nearest is None else [nearest]


def unknown_name_error(kind: str, name: str, names: Iterable[str], suffix: str = "") -> UsageError:
    """Return the error for an unknown name of this `kind`, such as "formation" or "AllGather"."""
    return UsageError(
        f"no {kind} is called {quoted(name)}: {suggest_name(name, names, suffix)}",
        error_code=_CODE_BY_KIND.get(kind, ErrorCode.UNKNOWN_NAME),
    )
