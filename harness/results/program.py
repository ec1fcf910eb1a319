"""What a user's program (`--program`) has done, by the line of its source."""

from typing import Literal

import msgspec


class ProgramCall(msgspec.Struct, frozen=True, kw_only=True):
    """One operation at one line of your program or AllGather, or of a Python package that it uses.
    The numbers are summed over all ranks.
    """

    file: str
    line: int
    function: str
    operation: str
    """The name of a store method or a stream method, or one of `sleep`, `lock`, `connect` and
    `socket`. For an AllGather, it is `send`.
    """
    code: str | None = None
    """The text of the line."""
    calls: int = 0
    """The number of times that the line made this call."""
    requests: int = 0
    """The number of requests that these calls sent to the store."""
    connections: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0
    wait_s: float = 0.0
    """The time spent waiting for these calls to return."""
    is_background: bool = False
    """True if the calls were made outside the main thread of a rank."""
    retries: int = 0
    """The number of calls that came too early or lost a race. Examples are a failed `check`, a
    `compare_set` that did not write, and a timeout.
    """

    @property
    def location(self) -> str:
        """`file:line`."""
        return f"{self.file}:{self.line}"


class ProgramResult(msgspec.Struct, frozen=True, kw_only=True):
    """What your program did on all ranks. In such a run, `work` counts only the program's own
    traffic.
    """

    name: str
    """The program, as `module:function`."""
    kind: Literal["store", "asyncio"]
    """Whether the program uses PyTorch's store or asyncio."""
    cpu_s: float
    """The CPU time of the program's own code in all ranks together. It is measured even in virtual
    time.
    """
    median_cpu_s: float = 0.0
    """The CPU time of the program's own code in the median rank."""
    max_cpu_s: float = 0.0
    """The CPU time of the program's own code in the busiest rank."""
    busiest_rank: int = 0
    """The rank that used the most CPU time."""
    calls: list[ProgramCall] = []
    """The operations of the program, the most frequent first."""
