"""What a user's torchrun script (`--script`) has done on its real ranks."""

from typing import Literal, TypeAlias

import msgspec

from emucoll.harness.results.files import FileChanges

Answer: TypeAlias = Literal["exact", "fitted", "guessed"]
SCRIPT_CPU, CONNECT, GROUPS = "script", "store.connect", "groups"
COLLECTIVES, STORE_REQUESTS = "collectives", "store.requests"
PAUSES, TURNS, STORAGE = "pauses", "turns", "storage"
"""The phases of a script. Its CPU time and its pauses are measured, and the rest is simulated."""


class ScriptLine(msgspec.Struct, frozen=True, kw_only=True):
    """A line of your script, or of a package that it uses."""

    location: str
    """The line, as `file:line`."""
    function: str
    code: str | None = None
    """The text of the line."""
    user_location: str | None = None
    """The line of your own code that led there. It is None if no code of yours was running."""

    @property
    def full_location(self) -> str:
        """The line, followed by the user's own line if that is another one."""
        is_users = self.user_location in (None, self.location)
        return self.location if is_users else f"{self.location} (from {self.user_location})"


class ScriptCollective(ScriptLine, frozen=True, kw_only=True):
    """The calls of one collective that one line made with the same group and size."""

    op: str
    """The function of `torch.distributed`, such as `all_reduce` or `gather_object`."""
    group: str
    """The `kind` of the process group."""
    group_size: int
    bytes: int
    """The size of one call's largest buffer. For a gather, that is the contributions of all ranks.
    """
    calls: int
    """The most calls that one real rank made."""
    answer: Answer
    """The least reliable of the answers. `exact` means that all contributors ran. `fitted` means
    that the contributions of the other ranks follow a rule, which held-out real ranks confirmed.
    Any other answer is `guessed`. An answer is never better than those from which its
    contributions were computed.
    """
    reason: str | None = None
    """Why the answer is not exact."""
    seconds: float | None = None
    """The simulated time of these calls on the cluster, for the real rank that made the most."""
    received_bytes: int = 0
    """What all ranks of the job receive in these calls together."""
    connected_peers: int = 0
    """The peers to which NCCL has to connect one rank for these calls, beyond its neighbours in the
    rings and the trees. It does that for the first gather, scatter or all-to-all of a group.
    """
    overflows: bool = False
    """True if a result is too large for its type because the group has so many ranks, and no test
    of the script for infinity, such as a `GradScaler`'s, has found that.
    """


class Overwrite(msgspec.Struct, frozen=True, kw_only=True):
    """A key that two real ranks have set to different values at the same line."""

    key: str
    ranks: list[int]


class ScriptStoreCall(ScriptLine, frozen=True, kw_only=True):
    """The requests of one type that one line sent to the store."""

    op: str
    """The method of the store, such as `get`."""
    calls: int
    """The most calls that one real rank made."""
    requests: int
    """The requests of all ranks. Ranks that did not run count like the real ranks apart from 0."""
    bytes: int
    """The keys and values of these requests and their replies."""
    answer: Answer
    """The least reliable of the answers, as for a collective."""
    seconds: float | None = None
    """The simulated time of these requests on the cluster."""
    overwrite: Overwrite | None = None
    """The first key at which a real rank has replaced the value of another."""


class ScriptGroups(ScriptLine, frozen=True, kw_only=True):
    """Process groups that one line created, and that have no rank in common."""

    kind: str
    """A name for these groups. It is their `group_desc` if they have one, or else made up."""
    backend: str
    """The backend, such as `nccl`, `gloo`, `cpu:gloo,cuda:nccl` or `fake`."""
    init: Literal["new_group", "first_use", "split_group"]
    """When PyTorch connects them: when they are created, when they are first used, or by splitting
    the communicator of a parent group.
    """
    count: int
    """The number of groups in the whole job."""
    size: int
    """The number of ranks in the largest group."""
    is_used: bool
    """True if a real rank called a collective on one of them."""
    communicators: int | None = None
    """The communicators that NCCL creates for them in the whole job."""
    seconds: float | None = None
    """The simulated time to connect them on the cluster. It does not include the CPU time of the
    calls that create them, which is part of the script's own.
    """


class ScriptStorage(ScriptLine, frozen=True, kw_only=True):
    """What all ranks do with files at one line. Bytes count at the line that opened their file."""

    read_bytes: int
    written_bytes: int
    opens: int
    metadata_calls: int
    """The other calls of the file system, such as `stat`, `mkdir` and the parts of a listing."""
    creates: int
    """The new files among `opens`."""
    listings: int
    mapped_bytes: int
    """The size of the files that were mapped into memory. How much is read of them is not seen."""
    is_local: bool
    """True for a folder that each host has for itself, such as the temporary one."""
    first_path: str | None = None
    """The first file or folder that a real rank has used here."""
    is_first_path_of_all: bool = False
    """True if all real ranks have begun with the same one."""
    same_file: str | None = None
    """A file that all ranks read."""
    same_folder: str | None = None
    """A folder in which all ranks create files."""
    same_path: str | None = None
    """A file or a folder that all ranks create, write, rename or remove."""
    same_path_changes: int = 0
    """The calls with which all ranks change such paths."""
    seconds: float
    """The simulated time on the cluster."""


class ScriptLock(ScriptLine, frozen=True, kw_only=True):
    """An exclusive lock on a file, which ranks take one after another at one line."""

    file: str
    is_local: bool
    """True if each host has a file of its own, so that only its ranks wait for each other."""
    ranks: int
    """The number of ranks that take turns."""
    held_s: float
    """The shortest time for which a real rank has held it, in all its calls together."""
    seconds: float
    """How long the last rank waits. It is 0 if `held_s` is too short to be measured."""


class ScriptProcesses(ScriptLine, frozen=True, kw_only=True):
    """The programs that one line of your code starts, through `subprocess` or `os.system`."""

    count: int
    """The number of these processes in the whole job. What they do is not seen."""


class ImportedFiles(msgspec.Struct, frozen=True, kw_only=True):
    """The modules that each rank imports. Their time is not part of the total."""

    files: int
    bytes: int
    """The size of those that are written in Python."""


class ScriptSteps(msgspec.Struct, frozen=True, kw_only=True):
    """The time of a script that has run several steps, without that of its GPU kernels."""

    count: int
    location: str
    """The line at which the steps were counted."""
    once_s: float
    """The part of the total time that does not recur with the steps."""
    step_s: float
    """The time of a typical step."""
    step_cpu_s: float
    """The measured part of that time."""
    slowest_location: str | None
    """Your line that takes the most of a step."""
    slowest_s: float


class BusyLine(ScriptLine, frozen=True, kw_only=True):
    """A line at which a real rank spent CPU time."""

    rank: int
    cpu_s: float
    """The time in the line itself, without the Python functions that it called."""


class MemoryLine(ScriptLine, frozen=True, kw_only=True):
    """A line at which a real rank's memory grew beyond its earlier peak."""

    rank: int
    bytes: int
    """The growth. On the host it is sampled, so that of a quick line may count for a later one."""


class RealRank(msgspec.Struct, frozen=True, kw_only=True):
    """A rank that ran the script as a process. Its times are measured on this machine."""

    rank: int
    host: str
    """The name of its emulated host."""
    why: str
    """The reason why this rank ran."""
    cpu_s: float
    """The CPU time of the script, without imports, GPU kernels and emucoll's own work."""
    import_cpu_s: float
    """The CPU time for importing installed packages, apart from `torch` itself."""
    emulation_cpu_s: float
    """The CPU time of emucoll's own work, and of computing on the CPU what a GPU would compute."""
    peak_rss_bytes: int
    """The peak resident memory on the host. It includes Python and PyTorch, but no GPU tensors."""
    peak_gpu_bytes: int
    """The peak size of all tensors on the emulated GPU."""
    connection_gpu_bytes: int = 0
    """An estimate of NCCL's buffers for the peers of its gathers, scatters and all-to-alls."""
    stopped_at: str | None = None
    """The `file:line` at which `--until` stopped the rank. It is None if the script ended."""


class ScriptResult(msgspec.Struct, frozen=True, kw_only=True):
    """What your script did. Ranks that did not run are assumed to behave like the real ones."""

    name: str
    """The file or the module."""
    torch_version: str
    real_ranks: list[int]
    """The ranks that ran as processes, in ascending order."""
    cpu_s: float | None = None
    """The largest `cpu_s` of a real rank. It is None if the run failed."""
    peak_rss_bytes: int | None = None
    """The largest `peak_rss_bytes` of a real rank. It is None if the run failed."""
    peak_gpu_bytes: int | None = None
    """The largest `peak_gpu_bytes` of a real rank. It is None if the run failed."""
    ranks: list[RealRank] = []
    """The real ranks that have finished."""
    groups: list[ScriptGroups] = []
    """The process groups in the order of their creation, beginning with the default group."""
    collectives: list[ScriptCollective] = []
    """Those of rank 0 in the order of their first call, and then those of the other real ranks."""
    store_calls: list[ScriptStoreCall] = []
    """The requests that Python code sent to the store. Those of NCCL and gloo are not listed."""
    storage: list[ScriptStorage] = []
    """The lines that use files, the slowest first. It is empty if the run failed."""
    locks: list[ScriptLock] = []
    """The locks at which ranks take turns, the slowest first."""
    processes: list[ScriptProcesses] | None = None
    """The lines that start programs. It is None if the run failed, or did not count them."""
    imports: ImportedFiles | None = None
    steps: ScriptSteps | None = None
    """It is None unless the script has run several steps."""
    busy_lines: list[BusyLine] = []
    """The five lines at which a real rank spent the most CPU time."""
    typical_busy_lines: list[BusyLine] | None = None
    """The same for the real rank whose CPU time is the median. It is None if the run failed, and in
    results up to 0.5.0, which have not counted `received_bytes` and `same_path_changes` either.
    """
    memory_lines: list[MemoryLine] = []
    """The five lines at which the real rank with the most memory took the most of it."""
    typical_memory_lines: list[MemoryLine] = []
    """The same for the real rank whose memory is the median."""
    gpu_memory_lines: list[MemoryLine] = []
    """The same for the GPU's memory, in the real rank that has needed the most of it."""
    files: list[str] = []
    """The script and the modules that real ranks have imported, apart from installed packages."""
    file_changes: FileChanges | None = None
    """It is None for the runs of other commands than `run`."""
    unseen_branches: list[str] = []
    """A sentence for each condition of your code that depends on the rank, and that only a rank
    which did not run may take the other way.
    """

    @property
    def calls(self) -> list[ScriptCollective | ScriptStoreCall]:
        """Everything that has got an answer."""
        return [*self.collectives, *self.store_calls]
