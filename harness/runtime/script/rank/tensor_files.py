"""Follows the functions of PyTorch and of other libraries that reach files without Python's."""

import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import numpy as np
import torch

from emucoll.harness.runtime.layer.interception import BuiltinStandIn
from emucoll.harness.runtime.layer.layer import TooLarge
from emucoll.harness.runtime.script.messages import FileUse, Trust
from emucoll.harness.runtime.script.rank.file_calls import absolute
from emucoll.harness.runtime.script.rank.files import FILES
from emucoll.harness.runtime.script.rank.frames import Replacements, as_script, transparent
from emucoll.harness.runtime.script.rank.link import LINK
from emucoll.harness.runtime.script.rank.marks import mark
from emucoll.harness.runtime.script.rank.meter import UnreadBytes
from emucoll.harness.runtime.script.rank.placeholders import release_pages
from emucoll.harness.runtime.torch_files import functions_with_paths

_COPIED_BYTES, _LARGE_BYTES = 256 << 20, 64 << 10
"""Once a rank has loaded this much from absent files, their larger tensors get placeholders."""


class _AbsentArchive:
    """Stands in for the reader of `torch.load`. A rank may load the files of all other ranks, which
    would need more memory than this machine has.
    """

    def __init__(self, reader: Any, use: FileUse) -> None:
        self._reader, self._use = reader, use

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reader, name)

    def get_storage_from_record(self, name: str, nbytes: int, kind: Any) -> Any:
        FILES.loaded_absent_bytes += nbytes
        if FILES.loaded_absent_bytes <= _COPIED_BYTES or nbytes < _LARGE_BYTES:
            return as_script(self._reader.get_storage_from_record, name, nbytes, kind)
        with torch._C._DisableTorchDispatch():
            tensor = torch._C._VariableFunctions.empty(nbytes, dtype=torch.uint8, device="cpu")
        storage = tensor.untyped_storage()
        release_pages(storage.data_ptr(), nbytes)
        mark(storage, trust=Trust.PLACEHOLDER)
        storage.emucoll_is_unread = UnreadBytes(nbytes)
        self._use.read_bytes += nbytes
        return tensor


def _for_reading(given: Any) -> Any:
    """Return where native code finds a file of the layer, or one of an absent rank."""
    if (path := absolute(given)) is None:
        return given
    if LINK.is_rank:
        FILES.note_look("read", path)
        if FILES.absent.is_stale(path) or not os.path.exists(path):
            return FILES.absent.source(path) or given
    with suppress(FileNotFoundError):  # the library has its own words for that
        if (location := FILES.layer.locate(os.fsdecode(given))) != path:
            return location
    return given


def _counter_for(given: Any) -> Callable[[], None]:
    """Return what counts a file once native code has written it."""
    path, is_created = os.path.abspath(os.fsdecode(given)), not os.path.exists(given)

    def count() -> None:
        if LINK.is_rank:
            FILES.note_write(path, is_created).written_bytes += os.path.getsize(path)

    return count


def _native_reader(read: Callable[..., Any], keyword: str) -> Any:
    """Wrap a function whose first argument is a path."""

    @transparent
    def read_in_layer(*arguments: Any, **keywords: Any) -> Any:
        given = arguments[0] if arguments else keywords.pop(keyword)
        return read(_for_reading(given), *arguments[1:], **keywords)

    return BuiltinStandIn(read, read_in_layer)


def _native_writer(write: Callable[..., Any], keyword: str) -> Any:
    """Wrap a function whose second argument is a path."""

    @transparent
    def write_in_layer(first: Any, *arguments: Any, **keywords: Any) -> None:
        given = arguments[0] if arguments else keywords.pop(keyword)
        count = _counter_for(given)
        # safetensors replaces a file in one step, while its tensors may be mapped from the old one.
        location = FILES.layer.locate_for_writing(os.fsdecode(given), is_replaced=True)
        write(first, location, *arguments[1:], **keywords)
        count()

    return write_in_layer


def _mapper(original: Callable[..., Any]) -> Any:
    """Wrap a function that maps a file, and that can change it if the mapping is shared."""

    @transparent
    def map_file(filename: Any, shared: bool | None = False, *rest: Any, **options: Any) -> Any:
        location, is_shared = _for_mapping(filename, bool(shared))
        mapped = original(location, is_shared, *rest, **options)
        _count_mapping(filename, mapped)
        return mapped

    return BuiltinStandIn(original, map_file)


def _for_mapping(given: Any, is_shared: bool) -> tuple[str, bool]:
    try:
        if is_shared:
            os.close(os.open(given, os.O_RDWR | os.O_CREAT, 0o600))
    except TooLarge:  # the script's changes then stay in its memory
        is_shared = False
    return os.fsdecode(_for_reading(given)), is_shared


def _count_mapping(given: Any, mapped: Any) -> None:
    if (path := absolute(given)) and LINK.is_rank:
        nbytes = mapped.nbytes if torch.is_tensor(mapped) else mapped.nbytes()
        FILES.note_open(path).mapped_bytes += nbytes


def _map_large_arrays_privately() -> None:
    """The default mode of `np.memmap` allows writing, although most scripts only read with it."""
    create = np.memmap.__new__

    @transparent
    def create_array(
        cls: Any, filename: Any, dtype: Any = np.uint8, *rest: Any, **options: Any
    ) -> Any:
        try:
            return create(cls, filename, dtype, *rest, **options)
        except TooLarge:
            options.pop("mode", None)
            return create(cls, filename, dtype, "c", *rest[1:], **options)

    np.memmap.__new__ = staticmethod(create_array)  # type: ignore[method-assign]


def install(_replacements: Replacements) -> None:
    """Wrap the functions of PyTorch and NumPy."""
    serialization = torch.serialization
    reader, writer = serialization._open_zipfile_reader, serialization._open_zipfile_writer_file
    open_reader, open_writer, close_writer = reader.__init__, writer.__init__, writer.__exit__

    @transparent
    def open_archive(self: Any, file: Any) -> None:
        open_reader(self, file)
        if use := getattr(getattr(file, "raw", None), "use_as_absent", None):
            self.file_like = _AbsentArchive(self.file_like, use)

    @transparent
    def begin_archive(self: Any, name: str) -> None:
        self.count_bytes = _counter_for(name)
        open_writer(self, name)

    @transparent
    def end_archive(self: Any, *exception: Any) -> None:
        close_writer(self, *exception)
        self.count_bytes()

    reader.__init__, writer.__init__, writer.__exit__ = open_archive, begin_archive, end_archive
    for_writing = FILES.layer.locate_for_writing
    for owner, name, function in functions_with_paths(torch, _for_reading, for_writing):
        setattr(owner, name, transparent(function))
    torch.UntypedStorage.from_file = _mapper(torch.UntypedStorage.from_file)
    torch.from_file = _mapper(torch.from_file)
    _map_large_arrays_privately()
    read_array = np.fromfile

    @transparent
    def read_and_count(file: Any, *arguments: Any, **keywords: Any) -> Any:
        array = read_array(file, *arguments, **keywords)
        name = file if isinstance(file, str | os.PathLike) else getattr(file, "name", None)
        if (path := absolute(name)) and LINK.is_rank:
            FILES.use_of(path).read_bytes += array.nbytes
        return array

    np.fromfile = read_and_count


def extend(module: Any) -> None:
    """Wrap the native functions of a package, once the script has imported it."""
    if module.__name__ == "safetensors":
        module.safe_open = _native_reader(module.safe_open, "filename")
        module.serialize_file = _native_writer(module.serialize_file, "filename")
    elif module.__name__ == "tokenizers":
        module.Tokenizer.from_file = _native_reader(module.Tokenizer.from_file, "path")
        module.Tokenizer.save = _native_writer(module.Tokenizer.save, "path")
    else:
        module.memory_map = _native_reader(module.memory_map, "path")
