"""Text files that users write, read as an editor, a spreadsheet or a shell may have saved them.

A byte-order mark is removed, and UTF-16 is accepted, which PowerShell writes. A file that cannot be
read, is no text, or is too long or too deeply nested for Python's parsers raises a UsageError with
file and cause.
"""

import json
import os
import stat
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from emucoll.errors import UsageError
from emucoll.harness.spec.user_text import quoted

if TYPE_CHECKING:
    from importlib.resources.abc import Traversable

MAX_FILE_BYTES = 1 << 28
"""The most bytes that one file may have: enough for the hosts of a hundred million ranks."""
_USUAL_BYTES = 1 << 20


def read_text(file: "str | Traversable", called: str) -> str:
    """Return the content of a text file. Raises UsageError, which begins with `called`."""
    path = Path(file) if isinstance(file, str) else file
    try:
        with path.open("rb") as opened:
            data = opened.read(_USUAL_BYTES)  # a read reserves all the memory that it may need
            if len(data) == _USUAL_BYTES:
                data += opened.read(MAX_FILE_BYTES + 1 - len(data))
    except (OSError, ValueError) as error:  # ValueError: the name has a NUL
        raise UsageError(f"{called}: {getattr(error, 'strerror', None) or error}") from None
    if len(data) > MAX_FILE_BYTES:
        raise UsageError(f"{called}: it has more than {MAX_FILE_BYTES >> 20} MiB")
    try:
        return to_utf8(data).decode()
    except UnicodeDecodeError as error:
        raise UsageError(
            f"{called}: it is no text in UTF-8: byte {error.start} is 0x{data[error.start]:02x}"
        ) from None


def is_file(path: str | Path) -> bool:
    """Return whether the path is a file. Raises UsageError if the system does not tell, as for a
    path in a folder that may not be read, or with a name that is too long.
    """
    return _has_type(stat.S_ISREG, path)


def is_folder(path: str | Path) -> bool:
    """Return whether the path is a folder. Raises UsageError like `is_file`."""
    return _has_type(stat.S_ISDIR, path)


def _has_type(kind: Callable[[int], bool], path: str | Path) -> bool:
    """Return whether `kind` is true of the path's mode; False if the path does not exist. Raises
    UsageError if the system does not tell.
    """
    try:
        return kind(os.stat(path).st_mode)
    except (FileNotFoundError, NotADirectoryError):
        return False
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise UsageError(f"cannot read {quoted(str(path))}: {reason}") from None


def to_utf8(data: bytes) -> bytes:
    """Return text in UTF-8 without a byte-order mark, if `data` is text in UTF-8, UTF-16 or UTF-32.
    Other data is returned unchanged.
    """
    encoding = json.detect_encoding(data)
    if encoding == "utf-8":
        return data
    try:
        return data.decode(encoding).encode()
    except UnicodeError:
        return data


def read_toml(file: "str | Traversable", called: str) -> dict[str, Any]:
    """Return the content of a TOML file. Raises UsageError, which begins with `called`."""
    import tomllib  # workers read groups, but never TOML

    what = f"{called}: it is no TOML"
    content: dict[str, Any] = _parse_or_refuse(tomllib.loads, read_text(file, called), what)
    return content


def parse_json(text: str, called: str, **hooks: Any) -> Any:
    """Return the content of a JSON text. `hooks` are passed to json.loads. Raises UsageError, which
    begins with `called`.
    """
    return _parse_or_refuse(
        lambda given: json.loads(given, **hooks), text, f"{called}: it is no JSON"
    )


def _parse_or_refuse(parse: Callable[[str], Any], text: str, what: str) -> Any:
    """Return what `parse` makes of a text. Raises UsageError, which begins with `what`."""
    try:
        return parse(text)
    except RecursionError:
        raise UsageError(f"{what}: too deeply nested") from None
    except ValueError as error:  # also raised for a number with more than 4,300 digits
        reason = str(error).partition(";")[0]
        raise UsageError(f"{what}: {reason}") from None
