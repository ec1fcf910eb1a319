"""Converts results to JSON and back. A result's `schema` field names its type; the commands decide
which types they accept.
"""

import contextlib
import re

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.results.escaping import encode_escaped
from emucoll.harness.results.forward_compatibility import decode_newer
from emucoll.harness.results.schema import Document, RunResult
from emucoll.harness.spec.text_files import to_utf8


class _SchemaField(msgspec.Struct):
    """The field that every result's JSON begins with."""

    schema: str


_HUGE_INTEGER = re.compile(rb"\d{301}")
"""An integer of more than 300 digits. No float can hold it, and every calculation with the result
would fail.
"""
_INNERMOST_LIST = re.compile(rb"\[\n[^][{}]*\]")
"""A JSON list that contains no other list or object."""


def to_json(result: Document) -> bytes:
    """Return the result as indented JSON with a newline at its end."""
    return msgspec.json.format(encode_escaped(msgspec.json.encode, result), indent=2) + b"\n"


def to_diffable_json(result: Document) -> bytes:
    """Return the result as JSON with each innermost list on one line, for files under version
    control.
    """
    return _INNERMOST_LIST.sub(_on_one_line, to_json(result))


def _on_one_line(json_list: re.Match[bytes]) -> bytes:
    """Join the lines of an indented JSON list, with one space after each comma."""
    items_joined = re.sub(rb",\n *", b", ", json_list.group())
    return re.sub(rb"\n *", b"", items_joined)  # the line breaks inside the two brackets


def read_schema_name(data: bytes) -> str:
    """Return the `schema` field of the JSON in `data`, such as "emucoll.run/1". Raises UsageError
    if `data` is not JSON or has no such field.
    """
    if _HUGE_INTEGER.search(data):  # calculating with it would overflow a float
        raise UsageError("not a result of emucoll: a number in it has more than 300 digits")
    try:
        return msgspec.json.decode(to_utf8(data), type=_SchemaField).schema
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise UsageError(f"not a result of emucoll: {error}") from error
    except RecursionError:
        raise UsageError("not a result of emucoll: too deeply nested") from None


def decode[AnyDocument: Document](data: bytes, expected: type[AnyDocument]) -> AnyDocument:
    """Decode the JSON in `data` as a result of the type `expected`.

    Values that only a newer release knows are kept, and a warning is added to the result. Raises
    UsageError if `data` is not JSON, has another schema, or lacks a required field.
    """
    data = to_utf8(data)
    schema = read_schema_name(data)
    if schema != expected.schema:
        raise UsageError(f"this result has the schema {schema}, not {expected.schema}")
    try:
        return msgspec.json.decode(data, type=expected)
    except msgspec.DecodeError as error:
        # A newer release may have written it. If that does not explain it, report the first error.
        with contextlib.suppress(msgspec.DecodeError):
            return decode_newer(data, expected)
        raise UsageError(f"not a result of emucoll: {error}") from error


def from_json(data: bytes) -> RunResult:
    """Return the run result in `data`. Raises UsageError."""
    return decode(data, RunResult)
