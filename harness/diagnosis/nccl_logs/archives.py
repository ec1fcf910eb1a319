"""Unpacks compressed files and archives as streams, within limits on depth and size.

Supports what the standard library can unpack: gzip, bzip2, xz, zip and tar. Damage never raises an
exception here: a member is read as far as it goes and carries the reason, so that it cannot hide
the other members.
"""

import bz2
import gzip
import io
import lzma
import re
import tarfile
import tempfile
import zipfile
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import PurePosixPath
from typing import IO, Any, Self, TypeAlias, cast

from emucoll.errors import UsageError
from emucoll.harness.formatting import format_size

MAX_DEPTH = 4
"""How many archives may lie within each other. Compression does not count."""
MAX_UNPACKED_BYTES = 64 * 2**30
"""The most bytes that are unpacked from one file, for all its members together."""
MAX_MEMBERS = 500_000
"""The most members of one file, those of inner archives included."""
MAX_RATIO, RATIO_FREE_BYTES = 500, 32 * 2**20
"""Beyond its first `RATIO_FREE_BYTES`, a file may unpack to `MAX_RATIO` times the part of it that
has been read. Logs compress by up to about 200, and zeros by 1,000 and more.
"""
MAX_SPOOLED_BYTES = 2**30
"""The largest zip archive in a pipe or in another archive. Its index is at its end, so it has to be
copied to a temporary file.
"""
CHUNK_BYTES = 2**16
"""The number of bytes that are read at once. For more, malloc maps new pages at every read."""
CUT, HIDDEN = "truncated, and read as far as it goes", "hidden"

_BYTES_PER_LINE, _BYTES_PER_MEMBER = 32, 2048
"""What a line at least, and a member, count for `MAX_RATIO`: they take time even if empty."""
_MAX_COMPRESSIONS = 3
"""How often one member may have been compressed. A gzip file can contain itself."""
DAMAGED = "truncated or corrupt"
"""How the reason begins if the content of a file cannot be decoded."""
_UNPACK_ADVICE = "unpack it yourself, and pass the directory"
_TAR_MAGIC_OFFSET = 257
_ZIP_MAGIC = b"PK\x03\x04"
_TORCH_CHECKPOINT = re.compile(rb"PK\x03\x04.{26}[^/]+/data\.pklFB", re.DOTALL)
"""torch.save writes a zip archive that begins with this member, padded by an extra field `FB`."""
_DECOMPRESSORS: dict[bytes, Callable[[IO[bytes]], io.BufferedIOBase]] = {
    b"\x1f\x8b": lambda file: gzip.GzipFile(fileobj=file),
    b"BZh": bz2.BZ2File,
    b"\xfd7zXZ": lzma.LZMAFile,
}
_COMMANDS_FOR_UNSUPPORTED_FORMATS = {
    b"(\xb5/\xfd": "zstd -d",
    b"\x04\x22\x4d\x18": "lz4 -d",
    b"7z\xbc\xaf\x27\x1c": "7z x",
    b"Rar!": "unrar x",
}
_PACKED_BEGINNINGS = (_ZIP_MAGIC, *_DECOMPRESSORS, *_COMMANDS_FOR_UNSUPPORTED_FORMATS)
_READ_ERRORS = (
    *(UsageError, OSError, EOFError, zlib.error, lzma.LZMAError),
    *(tarfile.TarError, zipfile.BadZipFile),
    # Broken headers cause these in tarfile and zipfile. RuntimeError covers unknown methods.
    *(ValueError, OverflowError, RuntimeError, MemoryError),
)

Stream: TypeAlias = "io.BufferedReader[Any]"


class _Layer(io.RawIOBase):
    """The bytes of a pipe, a decompressor or a member. They end at an error, which is kept."""

    def __init__(self, read: Callable[[int], bytes], size: int | None) -> None:
        super().__init__()
        self._read, self._size, self._position = read, size, 0
        self.problem: str | None = None

    def readable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def readinto(self, buffer: Any) -> int:
        # The buffer is filled completely, since a format is recognized from a single peek.
        wanted = len(buffer)
        if self._size is not None:
            wanted = min(wanted, self._size - self._position)
        filled = 0
        try:
            while filled < wanted and not self.problem and (data := self._read(wanted - filled)):
                buffer[filled : filled + len(data)] = data
                filled += len(data)
        except _READ_ERRORS as error:
            self.problem = describe_error(error)
        if filled < wanted and self._size is not None:
            self.problem = self.problem or CUT
        self._position += filled
        return filled


@dataclass(slots=True)
class Member:
    """A file, or a member of an archive. It has no stream if it was skipped."""

    name: str
    stream: Stream | None = None
    why_skipped: str | None = None
    layers: tuple[_Layer, ...] = ()
    """What the stream passes through since the innermost archive, the outermost first."""

    @property
    def problem(self) -> str | None:
        """Why it was skipped, or why its stream ended early."""
        problems = (layer.problem for layer in self.layers if layer.problem)
        return self.why_skipped or next(problems, None)

    def through(self, read: Callable[[int], bytes], size: int | None = None) -> Self:
        """Return this member with the bytes of `read`, of which there should be `size`."""
        layer = _Layer(read, size)
        stream = io.BufferedReader(layer, CHUNK_BYTES)
        return replace(self, stream=stream, layers=(*self.layers, layer))


def unpack(name: str, file: Stream) -> Iterator[Member]:
    """Yield the file itself, or each member if it is an archive. They share one stream, so read
    each before taking the next. An archive that was not read to its end follows its members.
    """
    member = Member(name, file)
    if not file.seekable():
        member = member.through(file.read1)
    position = member.layers[0].tell if member.layers else file.tell
    return _Unpacker(position).members(member, depth=0)


def describe_error(error: BaseException) -> str:
    """Return why a file could not be read, without its name."""
    if isinstance(error, UsageError):
        return str(error)
    if isinstance(error, EOFError):
        return CUT
    if isinstance(error, OSError) and error.strerror:
        return f"cannot be read: {error.strerror}"
    return f"broken archive or compressed file ({str(error) or type(error).__name__})"


class _TarHeader(tarfile.TarInfo):
    """Notes in the archive which headers were bad. tarfile takes them for a regular end."""

    @classmethod
    def fromtarfile(cls, archive: Any) -> Self:
        try:
            header = super().fromtarfile(archive)
        except tarfile.HeaderError as error:
            archive.header_errors.add(type(error).__name__)
            raise
        archive.header_errors.discard("EOFHeaderError")  # it was not the end after all
        return header


class _TarFile(tarfile.TarFile):
    tarinfo = _TarHeader

    def __init__(self, *args: Any, **options: Any) -> None:
        self.header_errors: set[str] = set()
        super().__init__(*args, **options)


class _Unpacker:
    """Unpacks one file, and counts all that comes out of it against the limits."""

    def __init__(self, packed_bytes_read: Callable[[], int]) -> None:
        self._packed_bytes_read = packed_bytes_read
        self._bytes = self._weighted_bytes = self._members = 0
        self._exceeded_limit: str | None = None
        self._hidden: set[str] = set()

    def members(self, member: Member, depth: int) -> Iterator[Member]:
        """Yield what `member` holds, which lies within `depth` archives."""
        try:
            yield from self._members_by_format(member, depth)
        except _READ_ERRORS as error:
            # An error in a layer is the cause of whatever the archive's reader made of it.
            yield Member(member.name, why_skipped=member.problem or describe_error(error))

    def _members_by_format(self, member: Member, depth: int) -> Iterator[Member]:
        stream = member.stream
        assert stream is not None
        header = stream.peek(tarfile.BLOCKSIZE)
        is_tar = header.startswith(b"ustar", _TAR_MAGIC_OFFSET)
        if not (is_tar or header.startswith(_PACKED_BEGINNINGS)) or _TORCH_CHECKPOINT.match(header):
            yield member
            return
        for magic, command in _COMMANDS_FOR_UNSUPPORTED_FORMATS.items():
            if header.startswith(magic):
                raise UsageError(f"unpacking this file needs another program: {command}")
        for magic, decompressor in _DECOMPRESSORS.items():
            if header.startswith(magic):
                if len(member.layers) > _MAX_COMPRESSIONS:
                    raise UsageError(f"compressed too many times: {_UNPACK_ADVICE}")
                read = self._counted(decompressor(stream).read1)
                yield from self.members(member.through(read), depth)
                return
        if depth == MAX_DEPTH:
            raise UsageError(f"this archive is nested in {MAX_DEPTH} others: {_UNPACK_ADVICE}")
        read_archive = self._zip_members if header.startswith(_ZIP_MAGIC) else self._tar_members
        yield from read_archive(member.name, stream, depth + 1)
        if member.problem:
            raise UsageError(member.problem)

    def _tar_members(self, name: str, stream: Stream, depth: int) -> Iterator[Member]:
        # "r|" reads without seeking. `ignore_zeros` reads on after a bad header, and after the end
        # of the first of several concatenated archives.
        with _TarFile.open(fileobj=stream, mode="r|", ignore_zeros=True) as archive:
            while (entry := _next_entry(archive)) is not None:
                self._count_member()
                member = Member(f"{name}:{entry.name}")
                if entry.isdir() or entry.islnk():  # a hard link repeats an earlier member
                    continue
                if hidden := _hidden_part(entry.name):
                    yield from self._name_once(f"{name}:{hidden}")
                elif not entry.isfile():
                    yield replace(member, why_skipped="a link or a special file in an archive")
                elif entry.issparse():
                    file = cast(Stream, archive.extractfile(entry))
                    yield from self.members(member.through(self._counted(file.read1)), depth)
                else:
                    # The reader of `extractfile` would drop the last chunk of a member that is cut.
                    read = cast(IO[bytes], archive.fileobj).read
                    yield from self.members(member.through(read, entry.size), depth)
            if "InvalidHeaderError" in archive.header_errors:
                raise tarfile.ReadError("a member's header is invalid")
            if "EOFHeaderError" not in archive.header_errors:
                raise EOFError

    def _zip_members(self, name: str, stream: IO[bytes], depth: int) -> Iterator[Member]:
        if not stream.seekable():
            with tempfile.SpooledTemporaryFile(RATIO_FREE_BYTES) as spool:
                while chunk := stream.read(CHUNK_BYTES):
                    spool.write(chunk)
                    if spool.tell() > MAX_SPOOLED_BYTES:
                        size = format_size(MAX_SPOOLED_BYTES)
                        raise UsageError(f"a zip archive of more than {size}: {_UNPACK_ADVICE}")
                yield from self._zip_members(name, spool, depth)
            return
        with zipfile.ZipFile(stream) as archive:
            for entry in archive.infolist():
                self._count_member()
                if entry.filename.endswith("/"):
                    continue
                if hidden := _hidden_part(entry.filename):
                    yield from self._name_once(f"{name}:{hidden}")
                    continue
                member = Member(f"{name}:{entry.filename}")
                try:
                    file = _open_zip_entry(archive, entry)
                except _READ_ERRORS as error:
                    yield replace(member, why_skipped=describe_error(error))
                    continue
                with file:
                    yield from self.members(member.through(self._counted(file.read1)), depth)

    def _name_once(self, hidden: str) -> Iterator[Member]:
        if hidden not in self._hidden:
            self._hidden.add(hidden)
            yield Member(hidden, why_skipped=HIDDEN)

    def _counted(self, read: Callable[[int], bytes]) -> Callable[[int], bytes]:
        def read_and_count(size: int) -> bytes:
            data = read(size)
            self._bytes += len(data)
            lines = max(data.count(b"\n"), data.count(b"\r"))
            self._weighted_bytes += max(len(data), lines * _BYTES_PER_LINE)
            self._check_limits()
            return data

        return read_and_count

    def _count_member(self) -> None:
        self._members += 1
        self._weighted_bytes += _BYTES_PER_MEMBER
        self._check_limits()

    def _check_limits(self) -> None:
        """Raise UsageError if a limit is exceeded, or has been before."""
        if self._bytes > MAX_UNPACKED_BYTES:
            self._exceeded_limit = format_size(MAX_UNPACKED_BYTES)
        elif self._members > MAX_MEMBERS:
            self._exceeded_limit = f"{MAX_MEMBERS:,} members"
        elif self._weighted_bytes > RATIO_FREE_BYTES + MAX_RATIO * self._packed_bytes_read():
            self._exceeded_limit = f"{MAX_RATIO} times its size"
        if self._exceeded_limit:
            raise _limit_error(self._exceeded_limit)


def _limit_error(limit: str) -> UsageError:
    return UsageError(
        f"the archive or compressed file contains more than {limit}: {_UNPACK_ADVICE}"
    )


def _next_entry(archive: Any) -> tarfile.TarInfo | None:
    """Return the next entry of a tar archive. Raises EOFError if it is cut off before."""
    archive.members.clear()  # tarfile would keep all headers
    if archive.firstmember is None:
        # tarfile skips to the next header itself, but goes on at the end of the file for as long
        # as the last header's size says.
        while (left := archive.offset - archive.fileobj.tell()) > 0:
            if not archive.fileobj.read(min(left, CHUNK_BYTES)):
                raise EOFError
    return cast(tarfile.TarInfo | None, archive.next())


def _open_zip_entry(archive: zipfile.ZipFile, entry: zipfile.ZipInfo) -> io.BufferedIOBase:
    if entry.flag_bits & 1:  # the zip format's flag for encryption
        raise UsageError("encrypted: unzip it yourself")
    # The index has both sizes, so such a member need not use up the limit of the others.
    if entry.file_size > RATIO_FREE_BYTES + MAX_RATIO * entry.compress_size:
        raise _limit_error(f"{MAX_RATIO} times its size")
    try:
        return cast(io.BufferedIOBase, archive.open(entry))
    except NotImplementedError as error:
        raise UsageError("unpacking this file needs another program: 7z x") from error


def _hidden_part(name: str) -> str | None:
    """Return a path up to its first part that is hidden, or is the metadata that macOS adds."""
    parts = PurePosixPath(name).parts
    for count, part in enumerate(parts, 1):
        if (part.startswith(".") and part != "..") or part == "__MACOSX":
            return str(PurePosixPath(*parts[:count]))
    return None
