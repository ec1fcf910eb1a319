"""Keeps the listings up to date while the real ranks create their files."""

import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field

from msgspec.structs import replace

from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.names import NUMBER, TENSOR_SUFFIXES, without_numbers
from emucoll.harness.runtime.script.fit.population import JobShape
from emucoll.harness.runtime.script.listing import (
    LISTING,
    MAX_DEPTH,
    DamagedListing,
    Family,
    checksum_of,
    encode_listing,
    is_checkpoint_file,
    is_overwritten,
    read_listing,
)
from emucoll.harness.runtime.script.messages import NewFile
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

    def __init__(
        self, recording: Recording, shape: JobShape, began_at: float, layer: Layer
    ) -> None:
        self._layer = layer
        self._recording, self._shape, self._began_at = recording, shape, began_at
        self._samples: dict[tuple[str, int], _Samples] = {}
        self._changed: set[_Samples] = set()

    def add(self, rank: int, files: Iterable[NewFile]) -> None:
        """Note a rank's new files. `publish` then writes their listings."""
        for file in files:
            key = without_numbers(file.path), file.occurrence
            samples = self._samples.setdefault(key, _Samples(list(self._recording.ranks)))
            samples.paths[rank] = file.path
            # A late rank sees the new listing from the same time on as the new files.
            self._layer.clock = file.made_after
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
            for earlier in read_listing(self._locate(folder, LISTING)):
                names = set(earlier.names.values())
                newer = next((f for f in own if names & set(f.names.values())), None)
                if newer is not None:
                    families += self._supersede(folder, earlier, newer)
                elif not (
                    is_overwritten(
                        self._locate(folder, earlier.first_name), earlier, self._began_at
                    )
                    or self._has_moved(folder, earlier)
                ):
                    families.append(earlier)
        existing = [
            family
            for family in families
            if any(self._locate(folder, name) for name in family.names.values())
        ]
        # If the disk is full, the script's next write fails too. It may also have moved the folder.
        with suppress(OSError):
            self._write(folder, existing)

    def _has_moved(self, folder: str, family: Family) -> bool:
        """A family moves up a level when its second file turns out to be in another folder."""
        paths = {os.path.join(folder, name) for name in family.names.values()}
        return any(s.folder and paths & set(s.paths.values()) for s in self._samples.values())

    def _supersede(self, folder: str, earlier: Family, newer: Family) -> list[Family]:
        """Mark the files of an earlier run that the absent ranks of this one would overwrite as
        stale, and return a family for each of the others.
        """
        kept, written = [], set(newer.names.values())
        newer.stale.update({n: value for n, value in earlier.stale.items() if n not in written})
        for rank, name in earlier.names.items():
            if name in written:
                continue
            if rank >= newer.nranks or rank in self._recording.ranks:
                alone = replace(earlier, nranks=0, names={rank: name}, others=[], stale={})
                kept.append(self._with_fingerprints(folder, alone))
            elif (checksum := checksum_of(self._locate(folder, name))) is not None:
                newer.stale[name] = checksum
        return kept

    def _locate(self, folder: str, name: str) -> str:
        """Return where a file is in the script's layer, or "" if it does not exist."""
        with suppress(OSError):
            entry = self._layer.now.find(os.path.join(folder, name))
            self._layer.exposed.note_reopening(entry)
            return entry.location
        return ""

    def _with_fingerprints(self, folder: str, family: Family) -> Family:
        fingerprints = {}
        for rank, name in family.names.items():
            checksum = checksum_of(self._locate(folder, name))
            if checksum is not None and name.endswith(TENSOR_SUFFIXES):
                fingerprints[rank] = checksum
        return replace(family, fingerprints=fingerprints)

    def _write(self, folder: str, families: list[Family]) -> None:
        """Replace a folder's listing at once, or remove it. Raises OSError."""
        path = os.path.join(folder, LISTING)
        if not families:
            self._layer.remove(path)
            return
        unfinished = f"{path}.{os.getpid()}"
        with open(self._layer.open(unfinished, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
            file.write(encode_listing(families))
        self._layer.rename(unfinished, path)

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
        return self._with_fingerprints(folder, family)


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
