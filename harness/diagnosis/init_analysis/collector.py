"""Reads all logs of a job, and combines them into its communicators and problems."""

from collections.abc import Iterable
from dataclasses import dataclass, field

import msgspec

from emucoll.harness.diagnosis.init_analysis.absent_ranks import ProcessIndex
from emucoll.harness.diagnosis.init_analysis.communicators import Communicator, Process
from emucoll.harness.diagnosis.init_analysis.match_ranks import RankMatcher
from emucoll.harness.diagnosis.init_analysis.nccl_warnings import format_warnings
from emucoll.harness.diagnosis.init_analysis.phases import describe_communicators
from emucoll.harness.diagnosis.init_analysis.problems import find_problems
from emucoll.harness.diagnosis.init_analysis.schema import LogCommunicator, LogFile, Problem
from emucoll.harness.diagnosis.nccl_logs.parser import LogReader


@dataclass(slots=True)
class Logs:
    """What was read from all logs."""

    files: list[LogFile] = field(default_factory=list)
    communicators: list[LogCommunicator] = field(default_factory=list)
    versions: dict[str, int] = field(default_factory=dict)
    """The number of processes that wrote each NCCL version."""
    problems: list[Problem] = field(default_factory=list)
    findings: list[str] = field(default_factory=list)
    shared_threads: int = 0
    """The number of thread names that threads of several processes have."""
    matched: list[Communicator] = field(default_factory=list)
    """The communicators with all their ranks, in the order of `communicators`."""
    processes: list[Process] = field(default_factory=list)
    folded: bool = False
    """True if Ray's log deduplication has left out lines, so that missing lines prove nothing."""
    wrapped_sources: set[int] = field(default_factory=set)
    """The indices in `files` of logs with wrapped lines, whose line numbers are unknown."""


class LogCollector:
    """Reads a job's logs one after another, for `compare` and `diagnose`."""

    def __init__(self) -> None:
        self.files: list[LogFile] = []
        self.ends_with_whole_line = False
        """True if the last line of the latest log is complete, with or without a line break."""
        self._wrapped_sources: set[int] = set()
        self._matcher = RankMatcher()

    def add(self, name: str, lines: Iterable[str]) -> LogFile:
        """Read one log, and return how many lines of each kind it has."""
        reader = LogReader()
        for line in lines:
            reader.feed(line)
        log_number = len(self.files)
        for record in reader.records():
            self._matcher.add(log_number, record)
        self._matcher.add_details(log_number, reader)
        self.ends_with_whole_line = reader.ends_with_whole_line
        if not reader.has_exact_line_numbers:
            self._wrapped_sources.add(log_number)
        self.files.append(LogFile(name=name, **msgspec.to_builtins(reader.counts)))
        return self.files[-1]

    def finish(self) -> Logs:
        """Match the ranks of all logs into communicators, and analyse these."""
        matcher = self._matcher
        matched = matcher.finish()
        process_index = ProcessIndex(matcher.processes)
        # Ray leaves out ("folds") lines that resemble others, so missing lines prove nothing.
        folded = any(file.folded for file in self.files)
        communicators = describe_communicators(matched, process_index, folded)
        findings = format_warnings(matcher.warnings)
        listed_warnings = sum(warning.times for warning in matcher.warnings)
        if (more := matcher.warning_count - listed_warnings) > 0:
            findings.append(f"The logs have {more} more WARN lines.")
        return Logs(
            files=self.files,
            communicators=communicators,
            versions=matcher.versions(),
            problems=find_problems(matched, communicators, matcher.warnings, process_index, folded),
            findings=findings,
            shared_threads=matcher.shared_threads,
            matched=matched,
            processes=matcher.processes,
            folded=folded,
            wrapped_sources=self._wrapped_sources,
        )
