"""Starts the ranks that would do something that no real rank has done."""

import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

import numpy as np

from emucoll.harness.runtime.script.fit.population import JobShape
from emucoll.harness.runtime.script.lines import location_of
from emucoll.harness.runtime.script.messages import Frame, RankBranch
from emucoll.harness.runtime.script.roster import Roster

_MAX_CONDITION = 80
_Place = tuple[Frame, int]


class UnlikeRanks:
    """Looks at what the real ranks have done, whenever all of them have finished."""

    def __init__(self, roster: Roster, shape: JobShape) -> None:
        self._roster, self._recording, self._shape = roster, roster.recording, shape
        self._tried: set[_Place] = set()

    def start(self) -> bool:
        """Start further ranks, and return whether there were any. If not, the recording gets the
        conditions whose other side remains unseen.
        """
        recording = self._recording
        if not recording.has_absent_ranks:
            return False
        wanted, unseen = dict(self._ends_of_groups()), []
        for place, views in self._views_by_place().items():
            branch = next(iter(views.values()))
            outcomes = {outcome for view in views.values() for outcome in view.outcomes}
            if branch.is_sleep:
                for rank in self._longest_sleeper(views):
                    wanted.setdefault(rank, f"sleeps longest at {location_of(place[0])}")
            if branch.is_sleep or len(outcomes) != 1:
                continue
            missing, values = not outcomes.pop(), self._predict(views)
            takers = [rank for rank, value in enumerate(values or ()) if bool(value) == missing]
            if values is not None and (not takers or views.keys() & takers):
                continue  # the rank is not what decides
            absent = [rank for rank in takers if rank not in recording.ranks]
            if absent and place not in self._tried:
                self._tried.add(place)
                wanted.setdefault(absent[0], f"takes the branch at {location_of(place[0])}")
            if absent or values is None:
                unseen.append(_describe(place[0], branch, missing, absent[:1]))
        started = [self._roster.add([rank], why) for rank, why in wanted.items()]
        if not any(started):
            recording.unseen_branches = unseen
        return any(started)

    def _ends_of_groups(self) -> Iterator[tuple[int, str]]:
        """Yield a first and a last member for each kind of groups that has no real one."""
        names, real = self._recording.name_kinds(), list(self._recording.ranks)
        for kind, created in self._recording.kinds.items():
            if not created.sizes or not re.search("nccl|gloo", kind.backend):
                continue
            members, ends = np.array(created.members), np.cumsum(created.sizes)
            for which, ranks in (
                ("first", members[ends - created.sizes]),
                ("last", members[ends - 1]),
            ):
                if not np.isin(ranks, real).any():
                    yield int(ranks[0]), f"{which} in the groups {names[kind]}"

    def _views_by_place(self) -> dict[_Place, dict[int, RankBranch]]:
        views: dict[_Place, dict[int, RankBranch]] = defaultdict(dict)
        for rank, record in self._recording.ranks.items():
            assert record.finished is not None
            for place, branch in record.finished.branches.items():
                views[place][rank] = branch
        return views

    def _longest_sleeper(self, views: dict[int, RankBranch]) -> list[int]:
        """Return an absent rank that would sleep longer than all real ones, if there is one."""
        seconds = self._predict(views)
        if not seconds or not isinstance(seconds[0], int | float):
            return []
        longest = max(range(len(seconds)), key=seconds.__getitem__)
        return [longest] if seconds[longest] > max(seconds[rank] for rank in views) else []

    def _predict(self, views: dict[int, RankBranch]) -> list[Any] | None:
        """Return an expression's value on each rank, or no values if they are all the same. Return
        None if one of its operands follows no known rule.
        """
        branch, columns = next(iter(views.values())), []
        for index in range(len(branch.operands)):
            if (column := self._operand_by_rank(views, index)) is None:
                return None
            columns.append(column)
        if all(column.count(column[0]) == len(column) for column in columns):
            return []
        names = ", ".join(f"v{index}" for index in range(len(columns)))
        expression = eval(f"lambda {names}: {branch.template}")  # the user's own code
        try:
            return list(map(expression, *columns, strict=False))
        except Exception:  # an operand was no plain value
            return None

    def _operand_by_rank(self, views: dict[int, RankBranch], index: int) -> list[Any] | None:
        nranks, operands = self._shape.nranks, [view.operands[index] for view in views.values()]
        values, is_of_rank = [operand.value for operand in operands], operands[0].is_of_rank
        first = values[0]
        is_constant = all(value == first for value in values)
        if is_constant and not is_of_rank:
            return [True if first is ... else first] * nranks
        if is_constant and (first is ... or isinstance(first, bool)):
            return None
        if all(type(value) in (int, str) and str(value).isdecimal() for value in values):
            sampled, numbers = np.array(list(views)), [int(str(value)) for value in values]
            for coordinate in (*self._shape.coordinates(), *self._shape.other_coordinates()):
                is_open = len(views) == 1 or not is_constant
                if is_open and coordinate(sampled).tolist() == numbers:
                    return list(map(type(first), coordinate(np.arange(nranks)).tolist()))
        return [first] * nranks if is_constant else None


def _describe(frame: Frame, branch: RankBranch, missing: bool, takers: list[int]) -> str:
    text = branch.text if len(branch.text) <= _MAX_CONDITION else f"{branch.text[:_MAX_CONDITION]}…"
    outcome = str(missing).lower()
    sentence = f"The condition `{text}` at {location_of(frame)} was {outcome} on no real rank."
    return f"{sentence} It may be on rank {takers[0]}." if takers else sentence
