"""Text files that users write, read as an editor, a spreadsheet or a shell may have saved them.

A byte-order mark is removed, and UTF-16 is accepted, which PowerShell writes. A file that cannot be
read, is no text, or is too long or too deeply nested for Python's parsers raises a UsageError with
file and cause.
"""

import json
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from emucoll.errors import UsageError
from emucoll.harness.spec.user_text import quoted

if TYPE_CHECKING:
    from importlib.resources.abc import Traversable

MAX_FILE_BYTES = 1 << 28
"""The most bytes that one file may have: enough for the hosts of a hundred million ranks."""
_FIRST_READ_BYTES = 1 << 20


def read_text(file: str | Traversable, error_prefix: str) -> str:
    """Return the content of a text file. Raises UsageError, which begins with `error_prefix`."""
    path = Path(file) if isinstance(file, str) else file
    try:
        with path.open("rb") as opened:
            # `read(n)` allocates n bytes at once, so a small read comes first. If the file goes on,
            # reading one byte more than the limit shows whether it is too long.
            data = opened.read(_FIRST_READ_BYTES)
            if len(data) == _FIRST_READ_BYTES:
                data += opened.read(MAX_FILE_BYTES + 1 - len(data))
    except (OSError, ValueError) as error:  # ValueError: the name has a NUL
        raise UsageError(f"{error_prefix}: {getattr(error, 'strerror', None) or error}") from None
    if len(data) > MAX_FILE_BYTES:
        raise UsageError(f"{error_prefix}: it has more than {MAX_FILE_BYTES >> 20} MiB")
    try:
        return data.decode(json.detect_encoding(data))  # which works for any text
    except UnicodeDecodeError as error:
        reason = f"byte {error.start} is 0x{error.object[error.start]:02x}"
        raise UsageError(f"{error_prefix}: it is not UTF-8 text: {reason}") from None


def is_file(path: str | Path) -> bool:
    """Return whether the path is a file. Raises UsageError if `stat` fails, as for a
    path in a folder that may not be read, or with a name that is too long.
    """
    return _has_type(stat.S_ISREG, path)


def is_folder(path: str | Path) -> bool:
    """Return whether the path is a folder. Raises UsageError like `is_file`."""
    return _has_type(stat.S_ISDIR, path)


def _has_type(is_type: Callable[[int], bool], path: str | Path) -> bool:
    """Return whether `is_type` is true of the path's mode; False if the path does not exist. Raises
    UsageError if `stat` fails for another reason.
    """
    try:
        return is_type(os.stat(path).st_mode)
    except FileNotFoundError, NotADirectoryError:
        return False
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise UsageError(f"cannot read {quoted(str(path))}: {reason}") from None


def to_utf8(data: bytes) -> bytes:
    """Return text in UTF-8 without a byte-order mark, if `data` is text in UTF-8, UTF-16 or UTF-32.
    Other data is returned unchanged.
    """
    # This works for any text. UTF-8 with a byte-order mark is reported as "utf-8-sig".
    encoding = json.detect_encoding(data)
    if encoding == "utf-8":
        return data
    try:
        return data.decode(encoding).encode()
    except UnicodeError:
        return data


def parse_json(text: str, error_prefix: str, **hooks: Any) -> Any:
    """Return the content of a JSON text. `hooks` are passed to json.loads. Raises UsageError, which
    begins with `error_prefix`.
    """
    with convert_parser_errors(f"{error_prefix}: it is not valid JSON"):
        return json.loads(text, **hooks)


@contextmanager
def convert_parser_errors(error_prefix: str) -> Iterator[None]:
    """Turn a parser's errors in the block into a UsageError that begins with `error_prefix`."""
    try:
        yield
    except RecursionError:
        raise UsageError(f"{error_prefix}: too deeply nested") from None
    except ValueError as error:  # also raised for a number with more than 4,300 digits
        reason = str(error).partition(";")[0]  # drops Python's advice on raising that limit
        raise UsageError(f"{error_prefix}: {reason}") from None
