"""The JSON schema emucoll.diagnose/1: a verdict, the culprits, and the files that were read."""

from typing import ClassVar, Literal, TypeAlias

import msgspec

from emucoll.harness.results.schema import Document

Verdict: TypeAlias = Literal["hang", "late", "healthy", "unknown"]
FileKind: TypeAlias = Literal["nccl-log", "flight-recorder", "ras", "pytorch-log", "other"]


class Culprit(msgspec.Struct, frozen=True, kw_only=True):
    """Ranks that hold the job up in one way."""

    ranks: list[int]
    """Ranks of the whole job, ascending. Empty if the files do not tell their numbers."""
    group: str | None
    """What these ranks have in common: a host, a rack, a process group."""
    phase: str
    kind: str
    what: str
    certain: bool
    """False if files that are missing or torn could change the answer, or the source is weak."""
    since: str | None
    """When the first rank began to wait, by that rank's clock."""


class FileRead(msgspec.Struct, frozen=True, kw_only=True):
    """One file, and how much of it was of use."""

    file: str
    kind: FileKind
    lines: int = 0
    """The lines of a text, the entries of a dump, or the communicators of RAS's JSON."""
    unread: int = 0
    """How many lines were torn or in doubt; 1 for a file that could not be read at all."""
    why: str | None = None
    """The reason why it could not be read."""


class DiagnoseResult(Document, kw_only=True, tag="emucoll.diagnose/1"):
    """The diagnosis of one job."""

    schema: ClassVar[str] = "emucoll.diagnose/1"

    verdict: Verdict = "unknown"
    summary: str | None = None
    nranks: int | None = None
    culprits: list[Culprit] = msgspec.field(default_factory=list)
    evidence: list[str] = msgspec.field(default_factory=list)
    next: str | None = None
    read: list[FileRead] = msgspec.field(default_factory=list)
