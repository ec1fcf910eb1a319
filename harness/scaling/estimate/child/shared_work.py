"""Divides the time of a shared result among the lines that have computed it."""

from collections import Counter, defaultdict
from collections.abc import Mapping

from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.harness.scaling.estimate.recording.users_lines import Stack, users_stack
from emucoll.sharing.reuse import Reuse
from emucoll.sharing.sites import Site

_MAX_STACKS, _MIN_SHARE = 6, 0.03
"""Each stack costs every rank some microseconds."""
_DOMINANT_SHARE, _NO_SHARE = 0.6, 1e-6


class SharedWork:
    """The samples of the sites that ranks may share."""

    def __init__(self, is_target: bool) -> None:
        """The few samples of a smaller run show how the whole of a site grows, but not how each of
        its lines does. So the site's first line stands for all but a dominant one.
        """
        self._min_share = _MIN_SHARE if is_target else _DOMINANT_SHARE
        self._sampled_s: dict[Site, Counter[Stack]] = defaultdict(Counter)
        """By the part of the stack that begins within the site."""
        self._shares: dict[Site, dict[Stack, float]] = {}
        self._reused: dict[Site, None] = {}

    def note(self, sites: list[Site], stack: Stack, seconds: float) -> None:
        """Count some time for those of the running sites that a stack leads through."""
        for site in sites:
            if (depth := _depth_of(site, stack)) is not None:
                self._sampled_s[site][stack[depth:]] += seconds  # type: ignore[assignment]
                self._shares.pop(site, None)

    def divide(self, reuse: Reuse) -> list[tuple[Stack, float]]:
        """Return the stacks at which a rank would have computed, the longest first."""
        here, shares = users_stack(reuse.frame), self._shares_of(reuse.site)
        self._reused[reuse.site] = None
        parts = [(here[:-1] + stack, share * reuse.seconds) for stack, share in shares.items()]
        rest = 1 - sum(shares.values())
        return [*parts, (here, rest * reuse.seconds)] if rest > _NO_SHARE else parts

    def as_divided(self, stack: Stack) -> Stack:
        """Return a sampled stack as the ranks that have reused its result were charged it."""
        depths = {site: _depth_of(site, stack) for site in self._reused}
        for site, depth in sorted(depths.items(), key=lambda entry: entry[1] or 0):
            if depth is not None and stack[depth:] not in self._shares_of(site):
                return (*stack[:depth], stack[depth]._replace(number=site.lines[0]))
        return stack

    def _shares_of(self, site: Site) -> dict[Stack, float]:
        if site not in self._shares:
            total_s, longest = (
                self._sampled_s[site].total(),
                self._sampled_s[site].most_common(_MAX_STACKS),
            )
            shares = {stack: seconds / total_s for stack, seconds in longest}
            self._shares[site] = {
                stack: share for stack, share in shares.items() if share >= self._min_share
            }
        return self._shares[site]


def _depth_of(site: Site, stack: Stack) -> int | None:
    within = (line.number in site.lines and line.file == site.source.file for line in stack)
    return next((depth for depth, is_within in enumerate(within) if is_within), None)


def describe_sites(saved_s: Mapping[Site, float]) -> list[str]:
    """Return the places at which sharing has saved a notable time, the most first."""
    sites = sorted(saved_s, key=lambda site: -saved_s[site])
    notable = (site for site in sites if saved_s[site] > _MIN_SHARE * saved_s[sites[0]])
    return list(
        dict.fromkeys(f"{short_path(site.source.file)}:{site.lines[0]}" for site in notable)
    )
