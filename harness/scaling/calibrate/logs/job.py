"""Reads the logs of a job, and rejects those that cannot calibrate a cluster."""

import shlex
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from emucoll.errors import UsageError
from emucoll.harness.diagnosis.diagnose.loader import JobFiles
from emucoll.harness.diagnosis.diagnose.schema import FileRead
from emucoll.harness.diagnosis.diagnose.verdict import diagnose_files
from emucoll.harness.diagnosis.init_analysis.collector import Logs
from emucoll.harness.diagnosis.init_analysis.communicators import Communicator, Member
from emucoll.harness.formatting import as_sentence, pluralize
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.runtime.processes.skip_cleanup import pause_gc
from emucoll.harness.spec.profiles.job_keys import InitKind
from emucoll.harness.spec.releases import parse_release

HOW_TO_LOG = (
    "Run the job with NCCL_DEBUG=INFO NCCL_DEBUG_SUBSYS=INIT,BOOTSTRAP,ENV "
    "NCCL_DEBUG_FILE=nccl.%h.%p set."
)


@dataclass(frozen=True)
class LoggedInit:
    """A communicator of several ranks, of which some have logged their Init timings."""

    communicator: Communicator
    nranks: int
    kind: InitKind
    timers: dict[int, dict[str, float]]
    """The parts of each rank's Init timings."""

    @property
    def is_whole(self) -> bool:
        """Whether the logs have all its ranks."""
        return len(self.communicator.members) == self.nranks

    @property
    def hosts(self) -> int | None:
        """The number of its hosts, as NCCL counts them or else by their names; None if unknown."""
        if len(nodes := self.communicator.nodes) == 1:
            return next(iter(nodes))
        names = {member.host for member in self.communicator.members.values()}
        return len(names) if self.is_whole and "" not in names else None

    @property
    def ranks_per_host(self) -> int:
        """The ranks of a full host, or a guess if the hosts are unknown."""
        by_name = Counter(member.host for member in self.communicator.members.values())
        if self.hosts is None or (self.is_whole and len(by_name) == self.hosts):
            return max(by_name.values())
        return -(-self.nranks // self.hosts)  # containers may all have the same host name

    @property
    def channels(self) -> int | None:
        """The number of channels, if a rank has logged it."""
        counts = Counter(member.channels for member in self.communicator.members.values())
        return next((count for count, _ in counts.most_common() if count), None)


@dataclass(frozen=True)
class LoggedJob:
    """What calibration needs of a job's logs."""

    inits: list[LoggedInit]
    """The largest first."""
    version: str | None
    files: list[FileRead]
    warnings: list[RunWarning]


def read_job(paths: Sequence[str], progress: Callable[[float], None]) -> LoggedJob:
    """Read files, folders and archives. Raises UsageError unless they show how long a job with one
    release of NCCL took to initialize.
    """
    with pause_gc():
        files = JobFiles(["/dev/stdin" if path == "-" else path for path in paths], progress)
        logs = files.logs.finish()
        version = _only_release(logs)
        diagnosis = diagnose_files(files, logs)
    inits = [init for communicator in logs.matched if (init := _logged_init(communicator))]
    warnings = []
    # Without a line of NCCL, nothing shows whether the job failed early or late.
    if diagnosis.outcome in ("crash", "hang") and any(file.nccl_lines for file in logs.files):
        what = "crashed" if diagnosis.outcome == "crash" else "hung"
        command = f"emucoll diagnose {shlex.join(paths)}"
        members = (member for comm in logs.matched for member in comm.members.values())
        if not logs.matched or any(member.is_pending for member in members):
            summary = as_sentence(diagnosis.summary) if diagnosis.summary else ""
            raise UsageError(
                f"the job {what} before it had initialized, so its logs cannot be used. "
                f"{summary}\nCalibrate with a job that started "
                f"successfully. To find out what went wrong with this one, run `{command}`."
            )
        text = f"The job {what} after it had initialized. To find out why, run `{command}`."
        warnings.append(RunWarning(code="job-failed", text=text))
    if not inits:
        raise UsageError(_why_no_timings(logs))
    if unread := [file for file in files.files_read if file.unread]:
        text = (
            f"{pluralize(len(unread), 'file')} could not be read completely. The first is "
            f"{unread[0].file}. {as_sentence(unread[0].why or 'Some of its lines are garbled')}"
        )
        warnings.append(RunWarning(code="unread", text=text))
    inits.sort(key=lambda init: (-init.nranks, init.kind == "split_init", -len(init.timers)))
    return LoggedJob(inits, version, files.files_read, warnings)


def _only_release(logs: Logs) -> str | None:
    """Return the release of NCCL in the logs, such as `2.27.7`. Raises UsageError for several."""
    processes: Counter[str] = Counter()
    for version, count in logs.versions.items():
        if release := parse_release(version):
            processes[".".join(map(str, release))] += count
    if len(processes) > 1:
        listed = ", ".join(f"{name} ({count}×)" for name, count in processes.most_common())
        raise UsageError(
            f"the logs come from several releases of NCCL: {listed}.\nGive the logs of one job, or "
            "make a cluster file for each release."
        )
    return next(iter(processes), None)


def _logged_init(communicator: Communicator) -> LoggedInit | None:
    members = communicator.members.values()
    timers = {
        member.rank: member.init.parts for member in members if member.init and member.init.intact
    }
    # A rank alone waits for nobody and searches no graphs, so its times say nothing of a job's.
    if not timers or communicator.nranks is None or communicator.nranks < 2:
        return None
    kind: InitKind = (
        "first_init" if 2 * sum(map(_is_first, members)) > len(members) else "later_init"
    )
    is_split = communicator.is_child or any(
        "Split" in (member.function or "") for member in members
    )
    return LoggedInit(communicator, communicator.nranks, "split_init" if is_split else kind, timers)


def _is_first(member: Member) -> bool:
    """Return whether this is the first communicator of its process on its GPU."""
    own = () if member.process is None else member.process.members
    return next((other for other in own if other.cuda_dev == member.cuda_dev), member) is member


def _why_no_timings(logs: Logs) -> str:
    if any(
        member.init and member.nranks == 1
        for comm in logs.matched
        for member in comm.members.values()
    ):
        return (
            "the logs come from a job of one rank, which neither waits for other ranks nor "
            "searches graphs.\nCalibrate with a job on at least two hosts."
        )
    lines = sum(file.nccl_lines for file in logs.files)
    return (
        f"the logs have no complete `Init timings` line. emucoll read {pluralize(lines, 'line')} "
        f"from NCCL in {pluralize(len(logs.files), 'file')}.\nThat line needs NCCL 2.22 or later. "
        f"{HOW_TO_LOG}"
    )
