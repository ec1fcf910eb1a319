"""The record of what all processes have done with a layer."""

import json
from contextlib import suppress
from io import FileIO
from typing import Literal, NamedTuple

Kind = Literal["change", "append", "read", "miss", "list", "outdated", "reopen", "given", "started"]


class Record(NamedTuple):
    """A line of a layer's journal."""

    kind: Kind
    path: str
    clock: int = 0
    size: int = 0
    """That of the file when it was read. For an outdated real file, the number of its watch."""
    mtime_ns: int = 0
    """That of a file when it was read."""
    version: str | None = None
    """The location of a copy of a small file, as it was before this change."""


class Journal:
    """A file to which any number of processes append."""

    def __init__(self, location: str) -> None:
        self.location = location

    def records(self) -> list[Record]:
        """Return all lines, without one that a full disk or a kill has cut off."""
        records = []
        with FileIO(self.location) as file:
            for line in file.readall().splitlines():
                with suppress(ValueError):
                    records.append(Record(*json.loads(line)))
        return records

    def note(self, record: Record) -> None:
        """Add a line, in a single write."""
        with FileIO(self.location, "a") as file:
            file.write(f"\n{json.dumps(record)}".encode())
