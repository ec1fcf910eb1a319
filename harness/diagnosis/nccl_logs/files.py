"""Reads the logs in a file as lines of text. The file may be compressed or an archive, and its text
may have any encoding.

Supports what the standard library can unpack: gzip, bzip2, xz, zip and tar. Files are read as
streams: nothing is written to disk, and memory use does not grow with their size. For other
formats, a UsageError names the program that unpacks them.
"""

import bz2
import codecs
import gzip
import io
import lzma
import os
import tarfile
import zipfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path, PurePosixPath
from typing import IO, Any, TypeAlias, cast

from emucoll.errors import UsageError

MAX_UNPACKED_BYTES = 64 * 2**30
"""The highest number of bytes that are unpacked from one file. A user with more can unpack the file
and name the folder.
"""
MAX_LINE_CHARACTERS = 2**20
"""The highest number of characters in a line; longer lines are cut. NCCL writes at most 1,024
bytes, but another program's text without a line end may stand in front of them.
"""
_UTF16_BOMS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_CHUNK_BYTES = 2**16
"""The number of bytes that are read at once. For more, malloc maps new pages at every read."""
_SNIFF_BYTES = 4096
"""The number of bytes from which the type of a file is detected."""
_MAX_LAYERS = 3
"""How many layers of compression and archives are unpacked: enough for a compressed file in a
compressed archive.
"""
_ZIP_MAGIC = b"PK\x03\x04"
_TAR_MAGIC_OFFSET = 257

_Stream: TypeAlias = "io.BufferedReader[Any]"

_UNPACKERS: dict[bytes, Callable[[IO[bytes]], io.BufferedIOBase]] = {
    b"\x1f\x8b": lambda file: gzip.GzipFile(fileobj=file),
    b"BZh": bz2.BZ2File,
    b"\xfd7zXZ": lzma.LZMAFile,
}
"""How to unpack each supported compression, by the first bytes of a file."""
_COMMANDS_FOR_UNSUPPORTED_FORMATS = {
    b"(\xb5/\xfd": "zstd -d",
    b"\x04\x22\x4d\x18": "lz4 -d",
    b"7z\xbc\xaf\x27\x1c": "7z x",
    b"Rar!": "unrar x",
}
"""The commands that unpack unsupported formats, by the first bytes of a file."""
_DAMAGE_ERRORS = (
    EOFError,
    gzip.BadGzipFile,
    zlib.error,
    lzma.LZMAError,
    tarfile.TarError,
    zipfile.BadZipFile,
)
"""The exceptions that a damaged file causes."""


class Content:
    """An unpacked file, or a member of an archive. It can be read once."""

    def __init__(self, name: str, stream: _Stream) -> None:
        self.name, self._stream = name, stream
        self.first_bytes = stream.peek(_SNIFF_BYTES)[:_SNIFF_BYTES]
        self._encoding = _detect_encoding(self.first_bytes[:512])
        self.ends_within_line = False
        """True if the last line has no line end. Known once all lines were read."""

    @property
    def first_text(self) -> str:
        """The first bytes as text."""
        return self.first_bytes.decode(self._encoding, errors="replace")

    def read(self, limit: int) -> bytes:
        """Return all bytes. Raises UsageError if they cannot be read, or exceed `limit`."""
        data = bytearray()
        with _read_errors_as_usage_errors(self.name):
            while chunk := self._stream.read1(_CHUNK_BYTES):
                data += chunk
                if len(data) > limit:
                    raise UsageError(f"it has more than {limit >> 20} MiB")
        return bytes(data)

    def lines(self) -> Iterator[str]:
        """Yield the lines without their ends. A carriage return ends a line, too, since progress
        bars use it. Raises UsageError. Overlong lines are cut into pieces.
        """
        decoder = codecs.getincrementaldecoder(self._encoding)(errors="replace")
        unfinished = ""
        with _read_errors_as_usage_errors(self.name):
            while chunk := self._stream.read1(_CHUNK_BYTES):
                text = unfinished + decoder.decode(chunk)
                if "\r" in text:
                    # A final \r is held back, since the \n of a \r\n may be in the next chunk.
                    held = "\r" if text.endswith("\r") else ""
                    text = text.removesuffix("\r").replace("\r\n", "\n").replace("\r", "\n") + held
                *lines, unfinished = text.split("\n")
                yield from lines
                if len(unfinished) > MAX_LINE_CHARACTERS:
                    yield unfinished
                    unfinished = ""
        if unfinished:
            self.ends_within_line = not unfinished.endswith("\r")
            yield unfinished.removesuffix("\r")


def list_files(path: Path) -> list[Path]:
    """Return the file itself, or all files below a directory except hidden ones. Raises UsageError
    if there are none.
    """
    if not path.is_dir():
        return [path]
    files = []
    for folder, subfolders, names in os.walk(path):
        # Changing the list in place keeps os.walk out of hidden folders.
        subfolders[:] = (name for name in subfolders if not name.startswith("."))
        files += [os.path.join(folder, name) for name in names if not name.startswith(".")]
    # Leave out pipes and broken links, and keep the files of a folder together.
    files = sorted(filter(os.path.isfile, files), key=lambda name: name.split(os.sep))
    if not files:
        raise UsageError(f"the directory {str(path)!r} holds no file")
    return list(map(Path, files))


def unpack_file(path: Path) -> Iterator[Content]:
    """Yield the file's content, or each member if it is an archive. They share one stream, so read
    each before taking the next. Raises UsageError.
    """
    with _read_errors_as_usage_errors(str(path)), path.open("rb", buffering=_SNIFF_BYTES) as file:
        yield from _logs_in_stream(str(path), cast(_Stream, file), layers=_MAX_LAYERS)


@contextmanager
def _read_errors_as_usage_errors(name: str) -> Iterator[None]:
    """Turn the errors of a file that is damaged or cannot be read into UsageError."""
    try:
        yield
    except _DAMAGE_ERRORS as error:
        raise UsageError(f"{name!r} is packed, and broken: {error}") from error
    except OSError as error:
        raise UsageError(f"cannot read {name!r}: {error.strerror or error}") from error


def _logs_in_stream(name: str, stream: _Stream, layers: int) -> Iterator[Content]:
    """Yield each log in a stream. At most `layers` further layers of compression and archives are
    unpacked.
    """
    header = stream.peek(tarfile.BLOCKSIZE)
    for magic, command in _COMMANDS_FOR_UNSUPPORTED_FORMATS.items():
        if header.startswith(magic):
            raise UsageError(f"{name!r} is packed in a way that needs another program: {command}")
    decompress = next((_UNPACKERS[magic] for magic in _UNPACKERS if header.startswith(magic)), None)
    if layers and decompress is not None:
        yield from _logs_in_stream(name, _limit_size(decompress(stream), name), layers - 1)
    elif layers and header.startswith(_ZIP_MAGIC):
        yield from _logs_in_zip(name, stream, layers - 1)
    elif layers and header.startswith(b"ustar", _TAR_MAGIC_OFFSET):
        yield from _logs_in_tar(name, stream, layers - 1)
    else:
        yield Content(name, stream)


def _limit_size(file: io.BufferedIOBase, name: str) -> _Stream:
    """Return a buffered reader of `file` that raises UsageError after `MAX_UNPACKED_BYTES`."""
    return io.BufferedReader(_SizeLimitedStream(file, name), _CHUNK_BYTES)


def _logs_in_zip(name: str, stream: _Stream, layers: int) -> Iterator[Content]:
    """Yield each log in a zip archive. Raises UsageError if it cannot be read. At most `layers`
    further layers of compression and archives are unpacked in each member.
    """
    if not stream.seekable():
        raise UsageError(f"{name!r} is a zip archive, which cannot be read from a pipe: unzip it")
    with zipfile.ZipFile(stream) as archive:
        for member in archive.infolist():
            if member.is_dir() or _is_hidden(member.filename):
                continue
            member_name = f"{name}:{member.filename}"
            if member.flag_bits & 1:  # the zip format's flag for encryption
                raise UsageError(f"{member_name!r} is encrypted: unzip it")
            try:
                file = archive.open(member)
            except NotImplementedError as error:
                raise UsageError(f"{member_name!r} cannot be unpacked: {error}") from error
            with file:
                unpacked = _limit_size(cast(io.BufferedIOBase, file), member_name)
                yield from _logs_in_stream(member_name, unpacked, layers)


def _logs_in_tar(name: str, stream: _Stream, layers: int) -> Iterator[Content]:
    """Yield each log in a tar archive. At most `layers` further layers of compression and archives
    are unpacked in each member.
    """
    with tarfile.open(fileobj=stream, mode="r|") as archive:  # "r|" reads without seeking
        for member in archive:
            file = None if _is_hidden(member.name) else archive.extractfile(member)
            if file is not None:  # a folder has no content
                yield from _logs_in_stream(f"{name}:{member.name}", cast(_Stream, file), layers)


def _is_hidden(name: str) -> bool:
    """Return whether a path is hidden, or belongs to the metadata that macOS adds to archives."""
    parts = PurePosixPath(name).parts
    return any(part.startswith(".") and part != "." for part in parts) or "__MACOSX" in parts


class _SizeLimitedStream(io.RawIOBase):
    """A stream of unpacked data that ends with a UsageError after `MAX_UNPACKED_BYTES`, since even
    a small file can unpack to any number of zeros.
    """

    def __init__(self, file: io.BufferedIOBase, name: str) -> None:
        super().__init__()
        self._file, self._name, self._bytes_left = file, name, MAX_UNPACKED_BYTES

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: object) -> int:
        """Fill `buffer` with unpacked data, and return the number of bytes. Raises UsageError once
        the stream exceeds the size limit.
        """
        try:
            data = self._file.read1(len(cast(memoryview, buffer)))
        except EOFError:  # the file is cut off or still being written: use what is there
            return 0
        self._bytes_left -= len(data)
        if self._bytes_left < 0:
            raise UsageError(
                f"{self._name!r} holds more than {MAX_UNPACKED_BYTES // 2**30} GiB\nunpack it, and "
                "give the folder"
            )
        cast(memoryview, buffer)[: len(data)] = data
        return len(data)


def _detect_encoding(first_bytes: bytes) -> str:
    """Return the encoding of a text by its first bytes. UTF-16, which PowerShell's `>` writes, has
    a zero in nearly every second byte of a log.
    """
    even, odd = first_bytes[::2], first_bytes[1::2]
    # In ASCII text, the high byte of each UTF-16 character is zero, and the low one never is.
    for high, low, encoding in ((odd, even, "utf-16-le"), (even, odd, "utf-16-be")):
        if low and high.count(0) > len(high) / 2 and 0 not in low:
            # The codec "utf-16" removes the byte order mark, as "utf-8-sig" does.
            return "utf-16" if first_bytes.startswith(_UTF16_BOMS) else encoding
    return "utf-8-sig"
