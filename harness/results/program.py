"""What a user's program (`--program`) has done, by the line of its source."""

from typing import Literal

import msgspec


class ProgramCall(msgspec.Struct, frozen=True, kw_only=True):
    """One operation at one line of the program or of a library that it uses, summed over ranks."""

    file: str
    line: int
    function: str
    operation: str
    """A method of the store or of a stream, or `sleep`, `lock`, `connect` or `socket`."""
    code: str | None = None
    """The text of the line."""
    calls: int = 0
    requests: int = 0
    """Requests to the store."""
    connections: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0
    wait_s: float = 0.0
    """The time until the calls returned."""
    is_background: bool = False
    """Whether the calls are made by other threads than a rank's main one."""
    retries: int = 0
    """Calls that came too early or lost a race, so that their number depends on timing."""

    @property
    def location(self) -> str:
        """`file:line`."""
        return f"{self.file}:{self.line}"


class ProgramResult(msgspec.Struct, frozen=True, kw_only=True):
    """The run of a program by all ranks."""

    name: str
    kind: Literal["store", "asyncio"]
    cpu_s: float
    """The CPU time of the program's own code in all ranks. It is measured also in virtual time."""
    median_cpu_s: float = 0.0
    max_cpu_s: float = 0.0
    busiest_rank: int = 0
    """That time in the median rank, the most in one rank, and which that is."""
    calls: list[ProgramCall] = []
    """The most frequent first."""
