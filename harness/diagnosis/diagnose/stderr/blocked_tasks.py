"""Reads the kernel's reports of tasks that are blocked in a system call.

The kernel repeats its report every two minutes for as long as a task stays blocked. A single report
is common on a busy file system, so only a task that is reported again and again counts.
"""

import re

from emucoll.harness.diagnosis.diagnose.clock import find_time
from emucoll.harness.diagnosis.diagnose.events import BlockedTask
from emucoll.harness.diagnosis.diagnose.schema import SourceLine

_REPORT = re.compile(r"task (?P<name>\S{1,64}):(?P<pid>\d{1,9}) blocked for more than \d+ seconds")
_FRAME = re.compile(r"\+0x[\da-f]+/0x[\da-f]+ \[(?P<module>\w+)\]")
_SUBSYSTEM_BY_MODULE = {
    **dict.fromkeys(("mmfslinux", "mmfs26"), "GPFS"),
    **dict.fromkeys(("lustre", "osc", "ptlrpc"), "Lustre"),
    **dict.fromkeys(("nfs", "nfsv3", "nfsv4", "sunrpc"), "NFS"),
    **dict.fromkeys(("nvidia", "nvidia_uvm", "amdgpu"), "the GPU's driver"),
}
_MAX_REPORT_LINES = 60
"""The length of a report with its call trace."""
_MAX_SILENCE_S = 300.0
"""A task that has not been reported for longer has gone on."""


class BlockedTaskReader:
    """Reads these reports in one file."""

    def __init__(self, file: str) -> None:
        self._file = file
        self._tasks: dict[int, BlockedTask] = {}
        self._latest: BlockedTask | None = None
        self._last_line = ""

    def feed(self, number: int, line: str) -> None:
        """Read any line of the file."""
        self._last_line = line
        if "blocked for" in line and (report := _REPORT.search(line)):
            pid = int(report["pid"])
            self._latest = self._tasks.setdefault(pid, BlockedTask(report["name"], pid, []))
            self._latest.lines.append(SourceLine(self._file, number, line.strip()))
        elif (task := self._latest) is not None and task.place is None:
            is_in_report = number - (task.lines[-1].line or 0) <= _MAX_REPORT_LINES
            if is_in_report and (frame := _FRAME.search(line)):
                module = frame["module"]
                task.place = _SUBSYSTEM_BY_MODULE.get(module, f"the kernel module {module}")

    def still_blocked(self, last_number: int) -> list[BlockedTask]:
        """Return the tasks that stay blocked until the file ends."""
        ended_s = find_time(self._last_line)

        def lasts(task: BlockedTask) -> bool:
            report = task.lines[-1]
            if ended_s is None or (reported_s := find_time(report.text)) is None:
                return last_number - (report.line or 0) <= _MAX_REPORT_LINES
            return ended_s - reported_s <= _MAX_SILENCE_S

        return [task for task in self._tasks.values() if len(task.lines) > 1 and lasts(task)]
