"""The files that absent ranks would have written. Their names and their contents are fitted from
those of the real ranks, and none of them is on the disk.
"""

import io
import os
import pickle
import zipfile
from collections import OrderedDict, defaultdict
from contextlib import suppress
from functools import cached_property
from typing import NamedTuple

import numpy as np

from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.names import without_numbers
from emucoll.harness.runtime.script.fit import pickles
from emucoll.harness.runtime.script.fit.objects import ObjectModel, fit_objects
from emucoll.harness.runtime.script.fit.population import JobShape, Population
from emucoll.harness.runtime.script.fit.search import Evidence, Search, index_by_value
from emucoll.harness.runtime.script.fit.terms import Integers
from emucoll.harness.runtime.script.listing import (
    LISTING,
    MAX_DEPTH,
    DamagedListing,
    Family,
    checksum_of,
    is_overwritten,
    read_listing,
)
from emucoll.harness.runtime.script.messages import Trust
from emucoll.harness.runtime.script.rank.link import LINK
from emucoll.memory_file import create_memory_file

_MAX_TEXT_BYTES, _MAX_REBUILT_BYTES = 64 << 10, 16 << 20
_KEPT_CONTENTS = 4


class _Sample(NamedTuple):
    """A real rank's file."""

    path: str
    form: object
    """What has to be equal in files whose numbers are fitted together."""
    blob: bytes | None
    """Its plain values as a pickle, if they can be fitted."""


def _read_sample(path: str) -> _Sample:
    nbytes = os.path.getsize(path)
    with suppress(zipfile.BadZipFile), zipfile.ZipFile(path) as archive:
        # This is the format of `torch.save`: a pickle, and a record for each storage.
        records = {item.filename.partition("/")[2]: item for item in archive.infolist()}
        form = tuple((name, item.file_size) for name, item in records.items() if "data/" in name)
        is_fitted = "data.pkl" in records and nbytes <= _MAX_REBUILT_BYTES
        return _Sample(path, form, archive.read(records["data.pkl"]) if is_fitted else None)
    if nbytes <= _MAX_TEXT_BYTES:
        with open(path, "rb") as file:
            content = file.read()
        if content.startswith(pickle.PROTO):
            return _Sample(path, "pickle", content)
        with suppress(UnicodeDecodeError):
            return _Sample(path, "text", pickle.dumps(content.decode()))
    return _Sample(path, nbytes, None)


def _rebuild(sample: _Sample, blob: bytes) -> bytes:
    """Return the content of a file like the sample, with other plain values."""
    if sample.form == "pickle":
        return blob
    if sample.form == "text":
        return str(pickle.loads(blob)).encode()
    with zipfile.ZipFile(sample.path) as source, zipfile.ZipFile(copy := io.BytesIO(), "w") as new:
        for name in source.namelist():
            is_pickle = name.endswith("/data.pkl")
            new.writestr(name, pickles.in_protocol_2(blob) if is_pickle else source.read(name))
    return copy.getvalue()


def _fit_values(blobs: dict[int, bytes], members: Population) -> ObjectModel:
    model, evidence = fit_objects(blobs, members)
    if evidence.is_confirmed:
        return model
    members.stays_within_samples = True  # or a tensor might be on the GPU "cuda:-7"
    return fit_objects(blobs, members)[0]


class _FittedFamily:
    """Extends one family to the absent ranks."""

    def __init__(self, folder: str, family: Family) -> None:
        self._folder, self._family = folder, family
        self.trust = Trust.FITTED
        self._models: dict[int, ObjectModel | None] = {}

    @cached_property
    def _writers(self) -> Population | None:
        family, evidence = self._family, Evidence()
        shape = JobShape(family.nranks, family.ranks_per_host, strides=family.strides)
        everyone = Population(shape, np.arange(family.nranks))
        if not family.others:
            return everyone
        ranks = [*family.others, *family.names]
        writes = Search(everyone, ranks, evidence).choices([int(r in family.names) for r in ranks])
        self.trust = Trust.GUESSED
        return None if evidence.is_irregular else everyone.where(writes(everyone.ranks) == 1)

    @cached_property
    def owners(self) -> dict[str, int]:
        """The rank of each absent file, by its name."""
        family = self._family
        if len(set(family.names.values())) < 2 or self._writers is None:
            return {}
        # A rank that has started late is about to write its own file.
        own = [LINK.rank] if family.run == LINK.job.began_at else []
        ranks = np.setdiff1d(self._writers.ranks, [*family.names, *family.others, *own])
        if not len(ranks):
            return {}
        samples = {rank: pickle.dumps(name) for rank, name in family.names.items()}
        model, evidence = fit_objects(samples, self._writers)
        if evidence.is_irregular:
            return {}
        if not evidence.is_confirmed:
            self.trust = Trust.GUESSED
        owners = dict(zip(map(pickle.loads, model.pickles(ranks)), ranks.tolist(), strict=True))
        for name in family.names.values():
            owners.pop(name, None)
        return owners

    @cached_property
    def folders(self) -> dict[str, set[str]]:
        """The entries that the absent files add to each folder, relative to the listing's."""
        entries = defaultdict(set)
        for path in self.owners:
            while path:
                path, _, name = path.rpartition(os.sep)
                entries[path].add(name)
        return dict(entries)

    def sample_paths(self) -> dict[int, str]:
        """Return the real ranks' files that are still there."""
        paths = {r: os.path.join(self._folder, name) for r, name in self._family.names.items()}
        return {rank: path for rank, path in paths.items() if os.access(path, os.F_OK)}

    def any_sample(self) -> str | None:
        """Return a real rank's file, or None if the script has removed them all."""
        paths = (os.path.join(self._folder, n) for n in reversed(self._family.names.values()))
        return next((path for path in paths if os.access(path, os.F_OK)), None)

    @cached_property
    def _classes(self) -> tuple[list[dict[int, _Sample]], Integers]:
        """The samples by their form, such as that of a pipeline stage, and each rank's form."""
        assert self._writers is not None
        samples = {rank: _read_sample(path) for rank, path in self.sample_paths().items()}
        indices = index_by_value(sample.form for sample in samples.values())
        classes: list[dict[int, _Sample]] = [{} for _ in range(max(indices) + 1)]
        for (rank, sample), index in zip(samples.items(), indices, strict=True):
            classes[index][rank] = sample
        class_of = Search(self._writers, list(samples), Evidence()).choices(indices)
        return classes, class_of(np.arange(self._family.nranks)) % len(classes)

    def content(self, name: str) -> str | bytes:
        """Return an absent file's content, or the path of a real file with the same."""
        assert self._writers is not None
        (classes, class_by_rank), rank = self._classes, self.owners[name]
        index = int(class_by_rank[rank])
        *_, sample = classes[index].values()
        if index not in self._models:
            blobs = {r: each.blob for r, each in classes[index].items() if each.blob is not None}
            members = self._writers.where(class_by_rank[self._writers.ranks] == index)
            is_varied = len(set(blobs.values())) > 1 and sample.blob is not None
            self._models[index] = _fit_values(blobs, members) if is_varied else None
        if (model := self._models[index]) is None:
            return sample.path
        return _rebuild(sample, next(model.pickles(np.array([rank]))))


class _Folder(NamedTuple):
    version: tuple[int, int, int]
    families: list[Family]
    fitted: dict[str, list[_FittedFamily]]
    """By their names without the numbers. A family is fitted only when it is asked for."""


class AbsentFiles:
    """All paths are absolute."""

    def __init__(self, layer: Layer) -> None:
        self._layer = layer
        self._nearest_listings: dict[str, tuple[_Folder | None, str]] = {}
        self._layer_version = layer.version()
        self.guessed_file: str | None = None
        """The first file of an absent rank that the script has read."""
        self._folders: dict[str, _Folder] = {}
        self._contents: OrderedDict[str, int] = OrderedDict()
        self._removed: set[str] = set()
        self._damage: str | None = None

    def _folder(self, path: str) -> _Folder | None:
        try:
            status = os.stat(os.path.join(path, LISTING))
        except OSError, ValueError:
            return None
        version = status.st_ino, status.st_mtime_ns, status.st_size
        if path not in self._folders or self._folders[path].version != version:
            try:
                families = read_listing(os.path.join(path, LISTING))
            except DamagedListing as error:
                families, self._damage = [], str(error)
            for family in [f for f in families if f.run != LINK.job.began_at]:
                if is_overwritten(os.path.join(path, family.first_name), family, LINK.job.began_at):
                    families.remove(family)
                    self._damage = (
                        f"{os.path.join(path, family.first_name)} has changed since emucoll wrote "
                        "it, so the files of the absent ranks are no longer provided."
                    )
            fitted = defaultdict(list)
            for family in families:
                pattern = without_numbers(family.first_name)
                fitted[pattern].append(_FittedFamily(path, family))
            self._folders[path] = _Folder(version, families, dict(fitted))
        return self._folders[path]

    def find_damage(self) -> str | None:
        """Return what is wrong with a checkpoint of an earlier run that this rank has looked at."""
        if LINK.job.save_log is not None:  # a search leaves damaged checkpoints on purpose
            return None
        for folder, listed in list(self._folders.items()):
            if not os.access(os.path.join(folder, LISTING), os.F_OK):
                continue  # the script has removed it
            for family in (f for f in listed.families if f.run != LINK.job.began_at):
                for rank, fingerprint in family.fingerprints.items():
                    path = os.path.join(folder, family.names.get(rank, ""))
                    # The script may be in the middle of saving over it.
                    is_old = not os.path.exists(path) or os.path.getctime(path) < LINK.job.began_at
                    if is_old and checksum_of(path) != fingerprint:
                        return f"{path} is missing, or has changed since emucoll wrote it."
        return self._damage

    def families(self, folder: str) -> list[Family]:
        """Return the families that are listed in a folder."""
        listed = self._folder(folder)
        return [] if listed is None else listed.families

    def _nearest(self, folder: str) -> tuple[_Folder | None, str]:
        """Return the nearest listing at or above a folder, and the folder relative to that."""
        if (version := self._layer.version()) != self._layer_version:
            self._nearest_listings, self._layer_version = {}, version
        if folder not in self._nearest_listings:
            listed, above = None, folder
            for _ in range(MAX_DEPTH):
                if (listed := self._folder(above)) is not None:
                    break
                above = os.path.dirname(above)
            self._nearest_listings[folder] = listed, folder[len(above) :].lstrip(os.sep)
        return self._nearest_listings[folder]

    def _listing_of(self, path: str) -> tuple[_Folder | None, str]:
        """Return the listing that may have a file, and the file's name in it."""
        folder, _, name = path.rpartition(os.sep)
        listed, within = self._nearest(folder)
        return listed, f"{within}{os.sep}{name}" if within else name

    def is_stale(self, path: str) -> bool:
        """Return whether a file is an earlier run's, which an absent rank would have replaced."""
        listed, name = self._listing_of(path)
        families = listed.families if listed else ()
        return any(f.stale[name] == checksum_of(path) for f in families if name in f.stale)

    def _owner(self, path: str, needs_sample: bool = True) -> tuple[_FittedFamily | None, str]:
        listed, name = self._listing_of(path)
        if listed is not None and path not in self._removed:
            for family in listed.fitted.get(without_numbers(name), ()):
                if name in family.owners and (not needs_sample or family.any_sample()):
                    LINK.has_read(family.trust)
                    return family, name
        return None, name

    def stand_in(self, path: str) -> str | None:
        """Return a real file or folder that is much like an absent one; None if there is none."""
        family, _ = self._owner(path)
        if family is not None:
            return family.any_sample()
        if self.entries(path):
            while not os.access(path, os.F_OK):
                path = os.path.dirname(path)
            return path
        return None

    def entries(self, folder: str) -> list[str]:
        """Return the names that absent ranks would have added to a folder."""
        listed, name = self._nearest(folder)
        prefix, entries = without_numbers(name + os.sep) if name else "", set[str]()
        for pattern, families in listed.fitted.items() if listed else ():
            for family in families if pattern.startswith(prefix) else ():
                if name in family.folders and family.any_sample():
                    LINK.has_read(family.trust)
                    entries |= family.folders[name]
        if self._removed:
            entries = {e for e in entries if os.path.join(folder, e) not in self._removed}
        return sorted(entries)

    def source(self, path: str, is_read: bool = True) -> str | None:
        """Return a real path at which an absent file can be read; None if there is no such file."""
        family, name = self._owner(path)
        if family is not None and is_read:
            self.note_guess(path)
        if path not in self._contents:
            if family is None:
                return None
            if isinstance(content := family.content(name), str):
                return content
            self.provide(path, content)
        return f"/proc/self/fd/{self._contents[path]}"

    def provide(self, path: str, content: bytes | memoryview) -> None:
        """Give an absent file a content, until a few others have got theirs."""
        self.withdraw(path)
        self._contents[path] = descriptor = create_memory_file("absent")
        with open(descriptor, "wb", closefd=False) as file:
            file.write(content)
        if len(self._contents) > _KEPT_CONTENTS:
            self.withdraw(next(iter(self._contents)))

    def withdraw(self, path: str) -> None:
        """Free the content of an absent file."""
        if path in self._contents:
            os.close(self._contents.pop(path))

    def note_guess(self, path: str) -> None:
        """Note that the script has read an absent rank's file."""
        LINK.has_read(Trust.GUESSED)
        self.guessed_file = self.guessed_file or path

    def remove(self, path: str) -> bool:
        """Let this rank no longer see an absent file. Return whether there was one."""
        # The script may have removed the files of the real ranks first.
        if is_there := self._owner(path, needs_sample=False)[0] is not None:
            self._removed.add(path)
        return is_there
