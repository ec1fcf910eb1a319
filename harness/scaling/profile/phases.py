"""The names of the phases that only a profile has."""

from typing import NamedTuple

ALL_PHASES = "all"
"""The phase of figures that are not divided by phase."""
SERVER_PHASE = "serve"
"""The name of a server's only phase."""
MERGED_GATHERS = "AllGathers"
"""The name for all AllGathers of a plan together, where it has several."""
GROUPS = "groups"
"""The name for everything that ranks do for their process groups."""


class GroupPhase(NamedTuple):
    """One part of the work for one kind of process groups."""

    kind: str
    """The kind of groups, such as `dp`."""
    part: str
    """One of the parts into which `emucoll project` divides a kind's time, such as `store`."""

    @property
    def name(self) -> str:
        """The name of the phase, such as `groups.dp.store`."""
        return f"{GROUPS}.{self.kind}.{self.part}"


def parse_group_phase(phase: str) -> GroupPhase | None:
    """Return the kind and the part of a phase of process groups; None for any other phase."""
    prefix, _, rest = phase.partition(".")
    kind, _, part = rest.rpartition(".")
    return GroupPhase(kind, part) if prefix == GROUPS and kind else None
