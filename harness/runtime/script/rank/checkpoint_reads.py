"""Loads the parts of a distributed checkpoint that absent ranks would have written.

A shard of an absent rank is guessed from a real rank's shard of the same tensor. A value that
several ranks hold, such as the number of the step, is written by only one of them, so the real
ranks keep their own copies in hidden files.
"""

import dataclasses
import io
import os
import pickle
import re
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from functools import cached_property
from types import ModuleType
from typing import Any

import torch
from torch.utils._python_dispatch import _disable_current_modes

from emucoll.harness.runtime.layer.names import HIDDEN_PREFIX, without_numbers
from emucoll.harness.runtime.script.rank.file_calls import absolute
from emucoll.harness.runtime.script.rank.files import FILES
from emucoll.harness.runtime.script.rank.frames import transparent
from emucoll.harness.runtime.script.rank.link import LINK
from emucoll.harness.runtime.script.rank.objects import CURRENT

_COPIES = HIDDEN_PREFIX + "copies-{}"
_MAX_COPY_BYTES, _MAX_COPIES_BYTES = 1 << 20, 64 << 20
_RANK_FILE = re.compile(r"__(\d+)_\d+\.distcp")
_Place = tuple[str, tuple[int, ...]]
"""The name of a value, and the offsets of a shard of it."""


def _place(index: Any) -> _Place:
    return index.fqn, tuple(index.offset or ())


def keep_copies(folder: str, items: Iterable[Any], planner: Any) -> None:
    """Save the small ones among a rank's items that other ranks have been chosen to write."""
    copies, total_bytes = {}, 0
    for item in items:
        if (item.tensor_storage_size() or 0) > _MAX_COPY_BYTES or total_bytes > _MAX_COPIES_BYTES:
            continue
        data = planner.resolve_data(item)
        blob = data.getvalue() if isinstance(data, io.BytesIO) else _serialize(data.detach().cpu())
        copies[_place(item.index)] = torch.frombuffer(bytearray(blob), dtype=torch.uint8)
        total_bytes += len(blob)
    with open(os.path.join(folder, _COPIES.format(LINK.rank)), "wb") as file:
        torch.save(copies, file)


def _serialize(tensor: Any) -> bytes:
    with _disable_current_modes():
        torch.save(tensor.clone(), buffer := io.BytesIO())
    return buffer.getvalue()


class _Guesses:
    """The absent items of one checkpoint."""

    def __init__(self, folder: str, metadata: Any) -> None:
        self._folder, self._metadata = folder, metadata
        families = FILES.absent.families(folder)
        self._family = next(
            (f for f in families if any(map(_RANK_FILE.fullmatch, f.names.values()))), None
        )
        self._blobs: dict[tuple[str, tuple[int, ...]], bytes | None] = {}

    def is_absent(self, name: str) -> bool:
        """Return whether a file is that of a rank which did not run."""
        found = _RANK_FILE.fullmatch(name)
        return bool(found and self._family and self._family.is_absent(int(found[1])))

    @cached_property
    def file_sizes(self) -> dict[str, int]:
        """The size of each file according to the metadata."""
        sizes: dict[str, int] = defaultdict(int)
        for stored in self._metadata.storage_data.values():
            name = stored.relative_path
            sizes[name] = max(sizes[name], stored.offset + stored.length)
        return sizes

    @cached_property
    def _copies(self) -> dict[_Place, Any]:
        copies: dict[_Place, Any] = {}
        for rank in self._family.names if self._family else ():
            # Without them, the values are only guessed less well.
            with suppress(Exception), _disable_current_modes():
                copies |= torch.load(os.path.join(self._folder, _COPIES.format(rank)))
        return copies

    @cached_property
    def _samples(self) -> dict[str, Any]:
        """A copy or an item in a real file, for each name and for each name without its numbers."""
        samples = {fqn: copy for (fqn, _), copy in self._copies.items()}
        real = set(self._family.names.values()) if self._family else set()
        for index, stored in self._metadata.storage_data.items():
            if stored.relative_path in real and not stored.transform_descriptors:
                samples[index.fqn] = stored
        return {without_numbers(fqn): sample for fqn, sample in samples.items()} | samples

    def _read(self, sample: Any) -> bytes:
        if isinstance(sample, torch.Tensor):
            return bytes(torch._C.TensorBase.numpy(sample))
        with open(os.path.join(self._folder, sample.relative_path), "rb") as file:
            file.seek(sample.offset)
            return file.read(sample.length)

    def item(self, index: Any) -> bytes | None:
        """Return what an absent rank would have written; None if nothing is known about it."""
        if (copy := self._copies.get(_place(index))) is not None:
            return self._read(copy)
        described = self._metadata.state_dict_metadata[index.fqn]
        sample = self._samples.get(index.fqn, self._samples.get(without_numbers(index.fqn)))
        if not hasattr(described, "chunks"):
            return None if sample is None else self._read(sample)
        chunk = described.chunks[index.index or 0]
        if chunk.offsets != index.offset:  # the position is only a hint
            chunk = next(chunk for chunk in described.chunks if chunk.offsets == index.offset)
        # Many shards have the same shape, but one of real size is not worth keeping.
        key = index.fqn, tuple(chunk.sizes)
        if (blob := self._blobs.get(key)) is None:
            blob = self._shard(sample, chunk.sizes, described.properties.dtype)
            self._blobs[key] = blob if len(blob) <= _MAX_COPY_BYTES else None
        return blob

    def _shard(self, sample: Any, shape: Any, dtype: Any) -> bytes:
        with _disable_current_modes():
            values = torch.zeros(1, device="cpu")
            if sample is not None:
                loaded = torch.load(io.BytesIO(self._read(sample)), map_location="cpu")
                values = loaded.flatten() if torch.is_tensor(loaded) and loaded.numel() else values
            count = shape.numel()
            repeated = values.repeat(-(-count // len(values)))[:count]
            return _serialize(repeated.to(dtype).view(shape))


def _requests_by_file(reader: Any, plan: Any, guesses: _Guesses) -> dict[str | None, list[Any]]:
    """Return the requests for each absent file, and under None those for all real files."""
    by_file: dict[str | None, list[Any]] = defaultdict(list, {None: []})
    for request in plan.items:
        name = reader.storage_data[request.storage_index].relative_path
        by_file[name if guesses.is_absent(name) else None].append(request)
    return by_file


def _provide(reader: Any, path: str, requests: list[Any], guesses: _Guesses) -> dict[Any, Any]:
    """Give an absent file the items that are asked for, and return where they are in it.

    Python reads a whole buffer at a time. So that a rank reads as many bytes as from the real file,
    the gaps between the items are kept, up to the size of that buffer.
    """
    stored, content, places = reader.storage_data, io.BytesIO(), {}
    requested = {request.storage_index for request in requests}
    indices = sorted(requested, key=lambda index: stored[index].offset)
    file_bytes = guesses.file_sizes[stored[indices[0]].relative_path]
    next_offsets = [*(stored[index].offset for index in indices[1:]), file_bytes]
    for index, next_offset in zip(indices, next_offsets, strict=True):
        if (blob := guesses.item(index)) is None:
            continue
        real = stored[index]
        places[index] = dataclasses.replace(
            real, offset=content.tell(), length=len(blob), transform_descriptors=None
        )
        gap_bytes = max(0, next_offset - real.offset - real.length)
        content.write(blob)
        content.write(bytes(min(gap_bytes, io.DEFAULT_BUFFER_SIZE)))
    FILES.absent.provide(path, content.getbuffer())
    FILES.absent.note_guess(path)
    return places


def extend(module: ModuleType) -> None:
    """Extend the module's reader, once the script has imported it."""
    reader_type = module.FileSystemReader
    set_up, read = reader_type.set_up_storage_reader, reader_type.read_data

    @transparent
    def set_up_and_keep(reader: Any, metadata: Any, *arguments: Any, **keywords: Any) -> None:
        reader.emucoll_metadata = metadata
        set_up(reader, metadata, *arguments, **keywords)

    @transparent
    def read_with_guesses(reader: Any, plan: Any, planner: Any) -> Any:
        """PyTorch's own code reads the guesses too, so that its time and its reads count."""
        folder, stored = absolute(reader.path), reader.storage_data
        if folder is None or not hasattr(reader, "emucoll_metadata"):
            return read(reader, plan, planner)
        guesses = _Guesses(folder, reader.emucoll_metadata)
        by_file = _requests_by_file(reader, plan, guesses)
        for name, requests in by_file.items():
            path = name and os.path.join(folder, name)
            try:
                places = reader.storage_data = (
                    _provide(reader, path, requests, guesses) if path else stored
                )
                known = [request for request in requests if request.storage_index in places]
                done = read(reader, dataclasses.replace(plan, items=known), planner)
                done.wait()
            finally:
                reader.storage_data = stored
                FILES.absent.withdraw(path or "")
        if not LINK.job.uses_gloo:  # the ranks then gather their errors, and None for success
            CURRENT.predict = lambda: [pickle.dumps(None)] * LINK.job.nranks
        return done

    reader_type.set_up_storage_reader, reader_type.read_data = set_up_and_keep, read_with_guesses
