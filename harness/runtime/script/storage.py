"""Extends what the real ranks have done with files to the whole job."""

import operator
import os
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import fields
from functools import reduce

import numpy as np

from emucoll.harness.results.script import ImportedFiles, ScriptStorage
from emucoll.harness.runtime.script.fit.population import JobShape, Population
from emucoll.harness.runtime.script.fit.search import Evidence, Search
from emucoll.harness.runtime.script.lines import describe_caller, short_path
from emucoll.harness.runtime.script.messages import FileUse, Stack
from emucoll.harness.runtime.script.recording import Recording
from emucoll.harness.runtime.simulation.script_job import StorageLoad

_COUNTS = [field.name for field in fields(FileUse) if field.type is int]
_ALIKE = 0.9
"""If the least of the real ranks' amounts has this share of the most, the mean is good enough."""


class JobStorage:
    """The use of files by all ranks, by stack and by whether the files are local."""

    def __init__(self, recording: Recording, ranks_per_host: int) -> None:
        self._recording = recording
        shape = JobShape(recording.nranks, ranks_per_host)
        for members in recording.members.values():
            shape.add_group(members)
        self._everyone = Population(shape, np.arange(recording.nranks))
        self._everyone.stays_within_samples = True
        self._hosts = -(-recording.nranks // ranks_per_host)
        self._totals: dict[tuple[int, ...], int] = {}
        self._uses: dict[tuple[Stack, bool], dict[int, FileUse]] = defaultdict(dict)
        for rank, record in recording.ranks.items():
            for key, use in record.finished.file_uses.items() if record.finished else ():
                self._uses[key][rank] = use
        self._counts = {key: self._of_job(uses) for key, uses in self._uses.items()}

    def _of_job(self, uses: Mapping[int, FileUse]) -> dict[str, int]:
        counts = {
            name: self.total([getattr(uses.get(r), name, 0) for r in self._recording.ranks])
            for name in _COUNTS
        }
        if known := max(use.job_written_bytes or 0 for use in uses.values()):
            counts["written_bytes"] = known
        return counts

    def total(self, amounts: list[int]) -> int:
        """Return the sum over all ranks, from the amounts of the real ranks."""
        if (key := tuple(amounts)) in self._totals:
            return self._totals[key]
        recording, ranks, others = self._recording, list(self._recording.ranks), amounts[1:]
        total = sum(a * recording.ranks_like(r) for r, a in zip(ranks, amounts, strict=True))
        if not others:
            total = amounts[0] * recording.nranks
        elif recording.has_absent_ranks and min(others) < _ALIKE * max(others):
            # For example, only the first rank of each host may read a file.
            formula = Search(self._everyone, ranks, evidence := Evidence()).integers(amounts)
            if not evidence.is_irregular:
                absent = np.setdiff1d(self._everyone.ranks, ranks)
                total = sum(amounts) + formula(absent).clip(min(others), max(amounts)).sum()
        self._totals[key] = round(total)
        return self._totals[key]

    def loads(self) -> dict[tuple[Stack, bool], StorageLoad]:
        """Return what decides the time of each stack's calls."""
        loads = {}
        for key, counts in self._counts.items():
            uses, nbytes = self._uses[key].values(), counts["read_bytes"] + counts["written_bytes"]
            most_bytes = max(use.read_bytes + use.written_bytes for use in uses)
            loads[key] = StorageLoad(
                is_local=key[1],
                nbytes=nbytes,
                host_bytes=max(most_bytes, nbytes / self._hosts),
                calls=counts["opens"] + counts["metadata_calls"],
                most_calls=max(use.opens + use.metadata_calls for use in uses),
            )
        return loads

    def rows(self, seconds: Mapping[tuple[Stack, bool], float]) -> list[ScriptStorage]:
        """Return a row for each line, the slowest first."""
        by_line: dict[tuple[object, ...], list[tuple[Stack, bool]]] = defaultdict(list)
        for stack, is_local in self._uses:
            line = describe_caller(stack)
            by_line[line["location"], line["user_location"], is_local].append((stack, is_local))
        rows = []
        for keys in by_line.values():
            changes = sum(map(self._changes_by_all, keys), Counter[str]())
            common_path = self._common(keys, "first_path")
            paths = (use.first_path for key in keys for use in self._uses[key].values())
            row = ScriptStorage(
                **describe_caller(keys[0][0]),
                **{name: sum(self._counts[key][name] for key in keys) for name in _COUNTS},
                is_local=keys[0][1],
                first_path=common_path or next(map(short_path, filter(None, paths)), None),
                is_first_path_of_all=common_path is not None,
                same_file=self._common(keys, "first_read"),
                same_folder=self._common(keys, "first_folder"),
                same_path=next(map(short_path, changes), None),
                same_path_changes=changes.total() * self._recording.nranks,
                seconds=sum(seconds[key] for key in keys),
            )
            rows.append(row)
        return sorted(rows, key=lambda row: -row.seconds)

    def _changes_by_all(self, key: tuple[Stack, bool]) -> Counter[str]:
        """Return how often every real rank has changed each path on shared storage."""
        (_, is_local), uses = key, self._uses[key].values()
        if is_local or len(uses) < max(2, len(self._recording.ranks)):
            return Counter()
        return reduce(operator.and_, (Counter(use.changes) for use in uses))

    def _common(self, keys: Iterable[tuple[Stack, bool]], name: str) -> str | None:
        """Return a path that all real ranks have in common, if there are several ranks."""
        ranks = self._recording.ranks
        for key in keys:
            paths = {getattr(self._uses[key].get(rank), name, None) for rank in ranks}
            if len(ranks) > 1 and len(paths) == 1 and (path := paths.pop()):
                return short_path(path)
        return None


def imported_files(recording: Recording) -> ImportedFiles | None:
    """Return the modules of the real rank that has imported the most."""
    finished = (record.finished for record in recording.ranks.values() if record.finished)
    files = max((ending.module_files for ending in finished), key=len, default=())
    files = tuple(file for file in files if f"{os.sep}emucoll{os.sep}" not in file)
    sources = (file for file in files if file.endswith(".py") and os.path.isfile(file))
    return (
        ImportedFiles(files=len(files), bytes=sum(map(os.path.getsize, sources))) if files else None
    )
