"""Decides whether ranks have met at a key that was meant for one of them. This module is pure.

Sharing a key is no mistake: ranks count, elect and report through shared keys. The evidence for a
mistake is a line that gives each rank a key of its own in small jobs, and no longer in a large one.
"""

from collections.abc import Iterable

from emucoll.errors import ErrorCode
from emucoll.harness.results.schema import RunError, RunWarning
from emucoll.harness.scaling.estimate.recording.key_writes import (
    MAX_SHARDS,
    Collision,
    KeyHabits,
    WriteSite,
    pattern_in,
)
from emucoll.harness.scaling.estimate.recording.users_lines import Line, location_of
from emucoll.harness.scaling.profile.schema import SHARED_KEY
from emucoll.source_files import is_own_file
from emucoll.wire.tcpstore import Op

MAX_SMALL_JOB = 128
"""The largest job that shows what a line means to do. It is the largest size that every profile
runs by default, so the verdict does not depend on the budget. An id of 8 bits is still unique.
"""
_MAX_KEY_SHOWN = 80


class KeyJudge:
    """Judges the collisions of large jobs by the habits of small ones."""

    def __init__(self, habits: KeyHabits, entry: Line, is_program: bool) -> None:
        """`entry` is the line that defines the user's code."""
        self._habits, self._entry, self._is_program = habits, entry, is_program

    def find_overwrite(self, collisions: Iterable[Collision]) -> RunError | None:
        """Return the mistake that the lowest ranks have made, if there is one."""
        mistakes = list(filter(self._is_mistake, collisions))
        if not mistakes:
            return None
        collision = min(mistakes, key=lambda mistake: max(mistake.ranks))
        earlier, later = collision.sites
        owner = later if self._has_own_keys(later, collision) else earlier
        location = self._location(owner)
        evidence = f"in small jobs, no two ranks write the same key at {location}."
        if owner.stack not in self._habits.several_writers:
            evidence = f"the lowest ranks that run {location} each write a key of their own."
        return RunError(
            code=ErrorCode.OVERWRITTEN_KEY,
            what=self._describe(collision),
            evidence=evidence,
            cause="The names of the keys are unique only in smaller jobs.",
            next=f"Look at {location}.",
            rank=collision.ranks[1],
            peer=collision.ranks[0],
        )

    def warn_of_undecided(self, collisions: Iterable[Collision]) -> list[RunWarning]:
        """Return a warning if a value is replaced in a way that small jobs say nothing about."""
        for collision in collisions:
            replaces = collision.sites[1].op in (Op.SET, Op.MULTI_SET)
            if replaces and not self._are_known_to_share(collision):
                text = (
                    f"In a large job, {self._describe(collision)}. Small jobs do not show whether "
                    f"{self._location(collision.sites[1])} means to share that key."
                )
                return [RunWarning(code=SHARED_KEY, text=text)]
        return []

    def _are_known_to_share(self, collision: Collision) -> bool:
        earlier, later = collision.sites
        return frozenset((earlier.stack, later.stack)) in self._habits.shared

    def _is_mistake(self, collision: Collision) -> bool:
        earlier, later = collision.sites
        if earlier.stack != later.stack and self._are_known_to_share(collision):
            return False
        owners = [site for site in collision.sites if self._has_own_keys(site, collision)]
        others = [site for site in collision.sites if site not in owners]
        # A line that runs only in large jobs may take over another rank's key on purpose. So it is
        # a mistake only if the small jobs have run the other line too.
        return bool(owners) and all(site.stack in self._habits.patterns for site in others)

    def _has_own_keys(self, site: WriteSite, collision: Collision) -> bool:
        """Return whether a site means each key like that of the collision for a single rank."""
        habits = self._habits
        pattern = pattern_in(collision)
        if site.op is Op.ADD:  # counters are there to be shared, and lose nothing
            return False
        if site.op in (Op.APPEND, Op.COMPARE_SET) and site.shared_from <= MAX_SHARDS:
            return False
        if shared_patterns := habits.shared.get(frozenset((site.stack,))):
            return pattern in habits.patterns[site.stack] - shared_patterns
        if site.stack in habits.several_writers:
            return True
        # At most one rank of a small job gets here, such as the leader of its only pod. The lowest
        # writers of the large job then have to show the intent: neither the two lowest, nor any
        # ranks that a small job has, may share a key.
        return site.shared_from > max(site.second_rank, MAX_SMALL_JOB)

    def _describe(self, collision: Collision) -> str:
        # PyTorch's client puts a slash before a program's keys.
        key = collision.key.removeprefix("/") if self._is_program else collision.key
        name = repr(key.encode("latin-1")[:_MAX_KEY_SHOWN]).removeprefix("b")
        writers = sorted(zip(collision.ranks, map(self._location, collision.sites), strict=True))
        (low_rank, low_line), (high_rank, high_line) = writers
        subject = f"ranks {low_rank} and {high_rank}"
        if low_line != high_line:
            subject = f"rank {low_rank} at {low_line} and rank {high_rank} at {high_line}"
        verb = "write" if collision.sites[1].op is not Op.COMPARE_SET else "try to write"
        return f"{subject} {verb} different values to the key {name}"

    def _location(self, site: WriteSite) -> str:
        own_lines = [line for line in site.stack if is_own_file(line.file)]
        return location_of((own_lines or site.stack or [self._entry])[-1])
