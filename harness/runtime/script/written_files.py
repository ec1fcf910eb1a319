"""Keeps the listings up to date while the real ranks create their files."""

import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field

from msgspec.structs import replace

from emucoll.harness.runtime.script.fit.population import JobShape
from emucoll.harness.runtime.script.listing import (
    MAX_DEPTH,
    NUMBER,
    DamagedListing,
    Family,
    fingerprint_of,
    is_checkpoint_file,
    is_overwritten,
    read_listing,
    without_numbers,
    write_listing,
)
from emucoll.harness.runtime.script.messages import Leftover, NewFile
from emucoll.harness.runtime.script.recording import Recording


@dataclass(eq=False)
class _Samples:
    present: list[int]
    """The ranks that were running at the first sample. A later one may not have got this far."""
    paths: dict[int, str] = field(default_factory=dict)
    folder: str | None = None
    """Where they are listed."""


class WrittenFiles:
    """Sorts the new files of one run into families."""

    def __init__(self, recording: Recording, shape: JobShape, began_at: float) -> None:
        self._recording, self._shape, self._began_at = recording, shape, began_at
        self._samples: dict[tuple[str, int], _Samples] = {}
        self._changed: set[_Samples] = set()

    def add(self, rank: int, files: Iterable[NewFile]) -> None:
        """Note a rank's new files. `publish` then writes their listings."""
        for file in files:
            self._recording.new_files.append(file)
            if (occurrence := file.occurrence) is None:
                continue
            path = file.path
            key = without_numbers(path), occurrence
            samples = self._samples.setdefault(key, _Samples(list(self._recording.ranks)))
            samples.paths[rank] = path
            self._changed.add(samples)

    def publish(self) -> None:
        """Write the listings that have changed."""
        folders = set()
        for samples in self._changed:
            folders.add(samples.folder)
            samples.folder = _folder_to_list_in(samples.paths)
            folders.add(samples.folder)
        self._changed.clear()
        for folder in filter(None, folders):
            self._rewrite(folder)

    def finish(self) -> None:
        """Bring all listings up to date, once the ranks have ended."""
        self._changed.update(samples for samples in self._samples.values() if samples.folder)
        self.publish()

    def _rewrite(self, folder: str) -> None:
        own = [self._family(s, folder) for s in self._samples.values() if s.folder == folder]
        families = list(own)
        with suppress(DamagedListing):
            for earlier in read_listing(folder):
                names = set(earlier.names.values())
                newer = next((f for f in own if names & set(f.names.values())), None)
                if newer is not None:
                    families += self._overwrite(folder, earlier, newer)
                elif not (
                    is_overwritten(folder, earlier, self._began_at)
                    or self._has_moved(folder, earlier)
                ):
                    families.append(earlier)
        existing = [
            family
            for family in families
            if any(os.path.exists(os.path.join(folder, name)) for name in family.names.values())
        ]
        # If the disk is full, the script's next write fails too. It may also have moved the folder.
        with suppress(OSError):
            write_listing(folder, existing)

    def _has_moved(self, folder: str, family: Family) -> bool:
        """A family moves up a level when its second file turns out to be in another folder."""
        paths = {os.path.join(folder, name) for name in family.names.values()}
        return any(s.folder and paths & set(s.paths.values()) for s in self._samples.values())

    def _overwrite(self, folder: str, earlier: Family, newer: Family) -> list[Family]:
        """Remove the files of an earlier run that the absent ranks of this one would overwrite, and
        return a family for each of the others.
        """
        kept = []
        for rank, name in earlier.names.items():
            if name in newer.names.values():
                continue
            if rank < newer.nranks and rank not in self._recording.ranks:
                with suppress(OSError):
                    os.unlink(os.path.join(folder, name))
            else:
                alone = replace(earlier, nranks=0, names={rank: name}, others=[])
                kept.append(_with_fingerprint(folder, alone))
        return kept

    def _family(self, samples: _Samples, folder: str) -> Family:
        ranks = [rank for rank in self._recording.ranks if rank in samples.paths]
        family = Family(
            run=self._began_at,
            nranks=self._shape.nranks,
            ranks_per_host=self._shape.ranks_per_host,
            strides=self._shape.strides,
            names={rank: os.path.relpath(samples.paths[rank], folder) for rank in ranks},
            others=[rank for rank in samples.present if rank not in samples.paths],
        )
        return _with_fingerprint(folder, family)


def find_leftovers(recording: Recording) -> dict[str, Leftover]:
    """Return what an attempt and those before it have left on the disk."""
    changes = [*(left.change for left in recording.leftovers.values()), *recording.new_files]
    leftovers = {}
    for change in reversed(changes):
        with suppress(OSError):
            leftovers[change.path] = Leftover(change, os.lstat(change.path).st_ctime_ns)
    return leftovers


def _with_fingerprint(folder: str, family: Family) -> Family:
    fingerprints = {}
    for rank, name in family.names.items():
        if (fingerprint := fingerprint_of(os.path.join(folder, name))) is not None:
            fingerprints[rank] = fingerprint
    return replace(family, fingerprints=fingerprints)


def _folder_to_list_in(paths: dict[int, str]) -> str | None:
    """Return None unless the files are those of a checkpoint, or are named after their ranks."""
    folder = os.path.commonpath([os.path.dirname(path) for path in paths.values()])
    name = os.path.relpath(next(iter(paths.values())), folder)
    if name.count(os.sep) >= MAX_DEPTH:
        return None
    if is_checkpoint_file(os.path.join(folder, name)):
        return folder
    # A number that is larger than the rank may be a process id or a time.
    columns = zip(*(NUMBER.findall(path) for path in paths.values()), strict=True)
    varying = [column for column in columns if len(set(column)) > 1]
    follow_ranks = all(
        int(number) <= rank + 1
        for column in varying
        for rank, number in zip(paths, column, strict=True)
    )
    return folder if varying and follow_ranks else None
