"""Divides the time of a shared result among the lines that have computed it."""

from collections import Counter, defaultdict
from collections.abc import Mapping

from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.harness.scaling.estimate.recording.users_lines import Stack, users_stack
from emucoll.sharing.reuse import Reuse
from emucoll.sharing.sites import Site

_MAX_STACKS, _MIN_SHARE = 6, 0.03
"""Each stack costs every rank some microseconds."""


class SharedWork:
    """The samples of the sites that ranks may share."""

    def __init__(self) -> None:
        self._sampled_s: dict[Site, Counter[Stack]] = defaultdict(Counter)
        """By the part of the stack that begins within the site."""
        self._shares: dict[Site, list[tuple[Stack, float]]] = {}

    def note(self, sites: list[Site], stack: Stack, seconds: float) -> None:
        """Count some time for those of the running sites that a stack leads through."""
        for site in sites:
            for depth, line in enumerate(stack):
                if line.number in site.lines and line.file == site.source.file:
                    self._sampled_s[site][stack[depth:]] += seconds  # type: ignore[assignment]
                    self._shares.pop(site, None)
                    break

    def divide(self, reuse: Reuse) -> list[tuple[Stack, float]]:
        """Return the stacks at which a rank would have computed, the longest first."""
        here, site = users_stack(reuse.frame), reuse.site
        if site not in self._shares:
            sampled_s = self._sampled_s[site]
            least_s = _MIN_SHARE * sampled_s.total()
            longest = sampled_s.most_common(_MAX_STACKS)
            longest = [entry for entry in longest if entry[1] >= least_s] or longest
            total_s = sum(seconds for _, seconds in longest)
            self._shares[site] = [(stack, seconds / total_s) for stack, seconds in longest]
        shares = self._shares[site] or [(here[-1:], 1.0)]
        return [(here[:-1] + stack, share * reuse.seconds) for stack, share in shares]


def describe_sites(saved_s: Mapping[Site, float]) -> list[str]:
    """Return the places at which sharing has saved a notable time, the most first."""
    sites = sorted(saved_s, key=lambda site: -saved_s[site])
    notable = (site for site in sites if saved_s[site] > _MIN_SHARE * saved_s[sites[0]])
    return list(
        dict.fromkeys(f"{short_path(site.source.file)}:{site.lines[0]}" for site in notable)
    )
