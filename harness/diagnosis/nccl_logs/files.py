"""Finds the files of a job, and reads each as bytes or as lines of text. A file may be compressed
or an archive, and its text may have any encoding.

Files are read as streams, so memory use does not grow with their size. Whatever is not read, or not
to its end, is a `Content` too, whose `problem` says why.
"""

import codecs
import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import NamedTuple, cast

from emucoll.errors import UsageError
from emucoll.harness.diagnosis.nccl_logs.archives import (
    CHUNK_BYTES,
    CUT,
    HIDDEN,
    Member,
    Stream,
    describe_error,
    unpack,
)

MAX_LINE_CHARACTERS = 2**20
"""The highest number of characters in a line; longer lines are cut. NCCL writes at most 1,024
bytes, but another program's text without a line end may stand in front of them.
"""
BINARY = "binary"
_UTF16_BOMS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_SNIFF_BYTES = 4096
"""The number of bytes from which the type of a file is detected."""
_FILES_PER_PROGRESS_REPORT = 256
_BINARY_FORMAT = re.compile(
    rb"\x7fELF|\x93NUMPY|\x89HDF|\x89PNG|%PDF-|GGUF[\x01-\x09]|SQLite format 3"
    rb"|PK\x03\x04|\x80\x02\x8a\x0al\xfc\x9c"  # torch.save, since and before PyTorch 1.6
    rb'|.{4}\0{4}\{"'  # safetensors
    rb"|.{12,40}brain\.Event:",  # TensorBoard
    re.DOTALL,
)
"""The beginnings of binary files that jobs leave, some of which have much text there."""
_BINARY_CONTROLS = bytes((*range(1, 7), *range(16, 27), *range(28, 32)))
"""Control characters that no terminal output has. NUL is not among them: NFS leaves runs of it in a
log to which several hosts append.
"""
_MAX_CONTROL_SHARE = 0.03
"""Random bytes have 8 % of `_BINARY_CONTROLS`."""
_NUL_RUN = re.compile("\0+")


class Content:
    """An unpacked file, or a member of an archive. It can be read once."""

    def __init__(self, member: Member) -> None:
        self.name, self._member = member.name, member
        stream = member.stream
        self.first_bytes = b"" if stream is None else stream.peek(_SNIFF_BYTES)[:_SNIFF_BYTES]
        self._encoding = _detect_encoding(self.first_bytes[:512])
        self._problem = BINARY if _BINARY_FORMAT.match(self.first_bytes) else None
        self.is_skipped = bool(self.problem) if not self.first_bytes else bool(self._problem)
        """True if there is nothing to read, for the reason in `problem`."""
        self.ends_within_line = False
        """True if the last line has no line end. Known once all lines were read."""

    @property
    def problem(self) -> str | None:
        """Why it was skipped or, once it was read, why not to its end."""
        return self._problem or self._member.problem

    @property
    def is_cut(self) -> bool:
        """Whether it is packed, and its end is missing. Known once it was read."""
        return self.problem == CUT

    @property
    def is_hidden(self) -> bool:
        """Whether it was skipped for its name, as `.git` is."""
        return self.problem == HIDDEN

    @property
    def is_binary(self) -> bool:
        """Whether it is no text, like a core dump, a checkpoint or a pickle."""
        if self._problem == BINARY:
            return True
        data = self.first_bytes if self._encoding == "utf-8-sig" else self.first_text.encode()
        controls = len(data) - len(data.translate(None, _BINARY_CONTROLS))
        limit = 1 + _MAX_CONTROL_SHARE * (len(data) - data.count(0)) if controls else 0
        return controls > limit and b" NCCL " not in data

    @property
    def first_text(self) -> str:
        """The first bytes as text."""
        return self.first_bytes.decode(self._encoding, errors="replace")

    def read(self, limit: int) -> bytes:
        """Return all bytes. Raises UsageError if they cannot all be read, or exceed `limit`."""
        data = bytearray()
        for chunk in self._chunks():
            data += chunk
            if len(data) > limit:
                raise UsageError(f"it is larger than {limit >> 20} MiB")
        if self.problem:
            raise UsageError("truncated" if self.is_cut else self.problem)
        return bytes(data)

    def lines(self) -> Iterator[str]:
        """Yield the lines without their ends, as far as they can be read; a binary file has none.
        A carriage return ends a line, too, since progress bars use it. Overlong lines are cut into
        pieces.
        """
        return (line for _, line in self.numbered_lines())

    def numbered_lines(self) -> Iterator[tuple[int, str]]:
        """Yield the same lines as `lines`, each with the number that `grep -n` gives it. Only a
        line feed counts, so several may have the same number.
        """
        return chain.from_iterable(self._lines_by_chunk())

    def _lines_by_chunk(self) -> Iterator[Iterable[tuple[int, str]]]:
        if self.is_binary:
            self._problem = BINARY
            return
        decoder = codecs.getincrementaldecoder(self._encoding)(errors="replace")
        number, unfinished = 1, ""
        for chunk in self._chunks():
            text = unfinished + decoder.decode(chunk)
            if "\0" in text:
                text = _NUL_RUN.sub("", text)
            has_returns = "\r" in text
            *lines, unfinished = (text.replace("\r\n", "\n") if has_returns else text).split("\n")
            numbered = enumerate(lines, number)
            yield _split_at_returns(numbered) if has_returns else numbered
            number += len(lines)
            if len(unfinished) > MAX_LINE_CHARACTERS:
                finished, _, rest = unfinished.rpartition("\r")
                yield _split_at_returns([(number, finished or rest)])
                unfinished = rest if finished else ""
        if unfinished:
            self.ends_within_line = not unfinished.endswith("\r")
            yield _split_at_returns([(number, unfinished.removesuffix("\r"))])

    def _chunks(self) -> Iterator[bytes]:
        stream = self._member.stream
        try:
            while stream is not None and (chunk := stream.read1(CHUNK_BYTES)):
                yield chunk
        except OSError as error:
            self._problem = describe_error(error)


def _split_at_returns(lines: Iterable[tuple[int, str]]) -> Iterator[tuple[int, str]]:
    return ((number, piece) for number, line in lines for piece in line.split("\r"))


class Listing(NamedTuple):
    """The files that a path stands for."""

    files: dict[str, str]
    """The name of each file to read, by its real path."""
    skipped: dict[str, str]
    """The reason for each file or folder that is not read, by its name."""


def read_files(names: Sequence[str], progress: Callable[[float], None]) -> Iterator[Content]:
    """Yield the contents of these files and folders, each file once, and at the end what was
    skipped. `progress` gets the share of the files that is done. Raises UsageError for a name that
    does not exist, or an empty folder.
    """
    files: dict[str, str] = {}
    skipped: dict[str, str] = {}
    for name in names:
        if not os.path.exists(name):
            raise UsageError(f"there is no file or directory {name!r}")
        listing = list_files(Path(name))
        for real_path, file in listing.files.items():
            files.setdefault(real_path, file)
        skipped |= listing.skipped
    for number, file in enumerate(files.values()):
        if (number + 1) % _FILES_PER_PROGRESS_REPORT == 0:
            progress(number / len(files))
        yield from unpack_file(file)
    named = {os.path.abspath(name) for name in names} if skipped else set()
    for name, why in skipped.items():
        if why.startswith("cannot") or os.path.abspath(name) not in named:
            yield Content(Member(name, why_skipped=why))


def list_files(path: Path) -> Listing:
    """Return the file itself, or all that is below a directory. Raises UsageError if there is
    nothing.
    """
    top = os.path.realpath(path)
    if not path.is_dir():
        return Listing({top: str(path)}, {})
    listing = Listing({}, {})

    def add_folder(folder: str, real_folder: str) -> None:
        try:
            entries = sorted(os.scandir(folder or "."), key=lambda entry: entry.name)
        except OSError as error:
            listing.skipped[folder or "."] = describe_error(error)
            return
        for entry in entries:
            name, real_path = os.path.join(folder, entry.name), f"{real_folder}/{entry.name}"
            if entry.name.startswith("."):
                listing.skipped[name] = HIDDEN
            elif entry.is_symlink():
                add_link(name, os.path.realpath(name))
            elif entry.is_dir():
                add_folder(name, real_path)
            elif entry.is_file():
                listing.files[real_path] = name
            else:
                listing.skipped[name] = "not a regular file"

    def add_link(name: str, target: str) -> None:
        if os.path.isfile(target):
            listing.files.setdefault(target, name)
        elif not os.path.isdir(target):
            listing.skipped[name] = (
                "not a regular file" if os.path.exists(name) else "a broken link"
            )
        elif not Path(target).is_relative_to(top):  # a folder below `top` is read anyway
            listing.skipped[name] = (
                "a link to a directory, which is read only if you pass it as an argument"
            )

    add_folder("" if path == Path() else str(path), top)
    if not (listing.files or listing.skipped):
        raise UsageError(f"the directory {str(path)!r} contains no files")
    return listing


def unpack_file(path: str | Path) -> Iterator[Content]:
    """Yield the file's content, or each member if it is an archive. They share one stream, so read
    each before taking the next.
    """
    try:
        with open(path, "rb", buffering=_SNIFF_BYTES) as file:
            yield from map(Content, unpack(str(path), cast(Stream, file)))
    except OSError as error:
        yield Content(Member(str(path), why_skipped=describe_error(error)))


def _detect_encoding(first_bytes: bytes) -> str:
    """Return the encoding of a text by its first bytes. UTF-16, which PowerShell's `>` writes, has
    a zero in nearly every second byte of a log. `json.detect_encoding`, which serves for other
    files, would take a log that begins with a run of NULs for UTF-32.
    """
    even, odd = first_bytes[::2], first_bytes[1::2]
    # In ASCII text, the high byte of each UTF-16 character is zero, and the low one never is.
    for high, low, encoding in ((odd, even, "utf-16-le"), (even, odd, "utf-16-be")):
        if low and high.count(0) > len(high) / 2 and 0 not in low:
            # The codec "utf-16" removes the byte order mark, as "utf-8-sig" does.
            return "utf-16" if first_bytes.startswith(_UTF16_BOMS) else encoding
    return "utf-8-sig"
