"""Recognizes and decodes the files of PyTorch's flight recorder, pickled or as JSON, and finds the
rank in their names. Source: FlightRecorderDetail.hpp of PyTorch 2.13.
"""

import re
from typing import Annotated

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.diagnosis.diagnose.unpickler import (
    PICKLE_BEGINNINGS,
    load_plain,
    memory_bounded_by,
)
from emucoll.harness.diagnosis.nccl_logs.archives import DAMAGED
from emucoll.harness.diagnosis.nccl_logs.files import Content
from emucoll.harness.spec.text_files import to_utf8
from emucoll.harness.spec.user_text import quoted

_DUMP_JSON = re.compile(r'\s*\{.*"(?:entries|pg_config|pg_status|comm_lib_version)"\s*:', re.DOTALL)
_ARCHIVE = re.compile(r"^.*[a-z]:")
_NAMED_RANK = re.compile(
    r"rank(?<!local.rank)(?<!node.rank)(?<!group.rank)[-_]?(\d{1,7})(?!\d)", re.I
)
_ROTATION = re.compile(r"(?:(?<=_)(\d+)|(\.(?:pkl|pickle|json|gz|bz2|xz|zst)))\.\d{1,3}(?!\w)")
_LAST_NUMBER = re.compile(r"(?<!\d)(?P<rank>\d{1,7})(?P<extension>(?:\.[a-z]\w*)*)$", re.I)
_Int64 = Annotated[int, msgspec.Meta(ge=-1, le=2**63 - 1)]


class Frame(msgspec.Struct, gc=False):
    """A frame of the stack from which a call was made."""

    filename: str
    line: int


class Entry(msgspec.Struct, gc=False):
    """A record of the ring buffer: a call, a part of a coalesced batch, or the end of one."""

    process_group: tuple[str, str]
    collective_seq_id: _Int64
    profiling_name: str
    state: str
    time_created_ns: _Int64
    time_discovered_completed_ns: _Int64 | None = None
    record_id: int | None = None
    pg_id: int | None = None
    """The number of the group within this process. Other ranks may have another one for it."""
    p2p_seq_id: int = 0
    op_id: int = 0
    """With gloo, this counts all calls of the group, also unrecorded sends and receives."""
    is_p2p: bool = False
    retired: bool = False
    input_sizes: list[Annotated[list[_Int64], msgspec.Meta(max_length=64)]] = []
    input_dtypes: list[str] = []
    frames: list[Frame] = []


class GroupConfig(msgspec.Struct):
    """A value of `pg_config`."""

    desc: str = ""
    ranks: str | list[int] = "[]"


class GroupStatus(msgspec.Struct, gc=False):
    """A value of `pg_status`. In spite of their names, the numbers are those of sends and receives
    if such a call was the last, and these are counted apart from collectives.
    """

    enqueued: int = msgspec.field(default=-1, name="last_enqueued_collective")
    completed: int = msgspec.field(default=-1, name="last_completed_collective")


class DumpFile(msgspec.Struct):
    """The keys of a dump that a diagnosis needs."""

    version: str
    pg_config: dict[str, GroupConfig] | None
    pg_status: dict[int, GroupStatus] | None = None
    """By `pg_id`. PyTorch 2.4 has none."""
    entries: list[Entry] = []


def is_dump(content: Content) -> bool:
    """Return whether a file begins like a dump."""
    is_pickle = content.first_bytes.startswith(PICKLE_BEGINNINGS)
    return is_pickle or _DUMP_JSON.match(content.first_text) is not None


def rank_in_name(name: str) -> int | None:
    """Return the rank that a dump's path names, since a dump does not record its rank."""
    *_, folder, file = "", *name.rsplit("/", 2)
    file = _ARCHIVE.sub("", file) if ":" in file else file
    if named := _NAMED_RANK.findall(file):
        return int(named[-1])
    number = _LAST_NUMBER.search(_ROTATION.sub(r"\1\2", file))
    # PyTorch ends the name in the rank. In a name with an extension, the number may be a step.
    if (number is None or number["extension"]) and (named := _NAMED_RANK.findall(folder)):
        return int(named[-1])
    return int(number["rank"]) if number else None


def decode_dump(data: bytes) -> DumpFile:
    """Parse a dump with a limit on memory. Raises UsageError if it is broken, is no dump, or has
    an unknown format.
    """
    content: object = None
    try:
        with memory_bounded_by(len(data)):
            is_pickle = data.startswith(PICKLE_BEGINNINGS)
            content = load_plain(data) if is_pickle else msgspec.json.decode(to_utf8(data))
            return msgspec.convert(content, DumpFile, strict=False, str_keys=True)
    except msgspec.ValidationError as error:
        raise UsageError(_why_unreadable(content, error)) from None
    except (msgspec.DecodeError, UnicodeError, RecursionError, MemoryError) as error:
        raise UsageError(f"{DAMAGED} dump ({str(error) or type(error).__name__})") from None


def _why_unreadable(content: object, error: msgspec.ValidationError) -> str:
    # The dump of PyTorch 2.2 is a bare list of entries.
    keys = content if isinstance(content, dict) else {"entries": content}
    entries, version = keys.get("entries"), keys.get("version")
    first = entries[0] if isinstance(entries, list) and entries else None
    if isinstance(first, dict) and "seq_id" in first:
        return (
            "this dump is from PyTorch 2.2 or 2.3, whose calls cannot be matched across ranks. In "
            "those releases, each process numbers its groups by itself, and counts sends and "
            "receives as collectives. Pass the job's stderr, or use PyTorch 2.4 or later"
        )
    if not isinstance(version, str):
        return "this is not a flight-recorder dump, because it has no version"
    return (
        f"emucoll cannot read this dump of format {quoted(version)} ({error}). Try a newer "
        "emucoll, or torchfrtrace from the PyTorch that wrote the dump"
    )
