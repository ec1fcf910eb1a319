"""What one source says about who holds a job up, before the sources are weighed."""

from enum import Enum
from typing import NamedTuple

_STACKS = "see where it is, with py-spy dump --native --pid PID on its host"
_BRANCH = "compare the code and data that lead to this call with another rank's"
_NETWORK = "look at GPUs and links there (Xid in dmesg, the NICs' error counters)"
COLLECT = (
    "keep every rank's log (NCCL_DEBUG=INFO NCCL_DEBUG_SUBSYS=INIT,BOOTSTRAP,ENV "
    "NCCL_DEBUG_FILE=nccl.%h.%p), stderr and dump (TORCH_FR_BUFFER_SIZE=2000 "
    "TORCH_NCCL_DUMP_ON_TIMEOUT=1), and the output of ncclras -v while the job hangs"
)


class Kind(Enum):
    """The ways to hold a job up, causes before symptoms: what the ranks did, and what to do."""

    RANK_TWICE = "claimed by several processes", "give each process a rank of its own"
    SIZES_DIFFER = "disagree on the number of ranks", "start all with one WORLD_SIZE"
    FAILED = "failed", "read the last lines of its log"
    DIED = "died, or cannot be reached", "see its launcher's log, and dmesg on its host"
    OTHER_COLLECTIVE = "came with another collective", _BRANCH
    OTHER_DTYPE = "came with another dtype", _BRANCH
    OTHER_SIZE = "came with another size", _BRANCH
    NEVER_CAME = "never came", f"{_STACKS}; if it has ended, see its launcher's log"
    NEVER_RETURNED = "entered and never returned", _NETWORK
    STUCK_CONNECTING = "past the bootstrap, and stuck while connecting", _NETWORK
    NOBODY_RETURNED = "all entered, and nobody returned", _NETWORK
    NO_TRACE = (
        "left no trace, while all others wait",
        f"see in the launcher's log whether it ever started, or has died; next time {COLLECT}",
    )
    OTHER_ORDER = "waiting in one group while awaited in another", _BRANCH
    NO_DUMP = (
        "left no dump, and gloo does not record whether the others' last collective failed",
        "see in the launcher's log whether it ended before the others",
    )
    BEHIND = "launched fewer collectives", f"ask RAS again; if the counts stand still, {_STACKS}"
    SILENT = "reported no timeout, while others did", f"{_STACKS}; next time {COLLECT}"
    TIMED_OUT = "a wait timed out", f"next time {COLLECT}"
    LATE = "came late", "see what it did before: loading data, compiling, collecting garbage"

    def __init__(self, text: str, advice: str) -> None:
        """Name the two parts of the value."""
        self.text, self.advice = text, advice

    @property
    def code(self) -> str:
        """The name in JSON, such as `never-came`."""
        return self.name.lower().replace("_", "-")


class Finding(NamedTuple):
    """Ranks of the whole job, and what one source holds against them."""

    kind: Kind
    ranks: frozenset[int]
    phase: str
    evidence: str
    certain: bool = False
    since: str | None = None
    advice: str | None = None
    """What to do, if the source knows better than the kind."""
