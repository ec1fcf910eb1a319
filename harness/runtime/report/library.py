"""The report of a run with a real library."""

from collections.abc import Iterator, Mapping

from emucoll.harness.formatting import format_bytes, format_duration, pluralize
from emucoll.harness.report.model import Block, Folded, Line, Section, Table
from emucoll.harness.results.file_names import LOGS_FOLDER
from emucoll.harness.results.library import Library
from emucoll.harness.runtime.report.emulated import RunReporter

_MAX_GPU_CALLS_SHOWN = 8


class LibraryReporter(RunReporter):
    """Shows what the library did. After a failure, the result knows nothing about the library."""

    @property
    def _library(self) -> Library:
        assert self.result.library is not None, "a run that has times has initialized the library"
        return self.result.library

    def describe_ranks(self) -> str:
        if self.spec.real_ranks:
            return f"the real rank {self.spec.real_ranks[0]:,} among {self.spec.nranks:,}"
        if self.spec.real == "one":
            return f"one real rank among {self.spec.nranks:,}"
        return pluralize(self.spec.nranks, "real rank")

    def describe_success(self) -> str:
        library = self._library
        channels = f" with {pluralize(library.channels, 'channel')}" if library.channels else ""
        text = f"{library.name} {library.version} initialized{channels}."
        if self.verified_blocks:
            text += " Every byte that it passed around the ring was correct."
        if self.spec.exercise:
            text += " Its ranks made a split, and connected for an AllReduce and an all-to-all."
        return text

    def describe_work(self, where: str) -> str:
        return f"emucoll ran {self.spec.label} as {self.describe_ranks()}, {where}."

    def repeated_times(self) -> dict[str, list[float]]:
        cpu_s = [repeat.library_cpu_s or 0.0 for repeat in self.result.repeats]
        return {"CPU time of a real rank": cpu_s, **super().repeated_times()}

    def describe_time(self, total_s: float) -> str:
        library, text = (
            self._library,
            f"The run took {format_duration(total_s)} ({self.result.kind}).",
        )
        cpu, memory = format_duration(library.cpu_s), format_bytes(library.peak_rss_bytes)
        scope = ", before it created the groups" if self.spec.groups else ""
        return f"{text} A real rank used {cpu} of CPU time and {memory} of memory{scope}."

    def notes(self) -> Iterator[str]:
        if self.result.total_s is not None:
            yield _describe_left_out(self._library)

    def describe_limits(self) -> str:
        return "Every GPU call returns at once, and no kernel is loaded."

    def describe_saving(self, text: str) -> str:
        if self.spec.out is None:
            return f"{text} NCCL's logs are saved only with --out DIR."
        return f"{text} NCCL's logs are in {self.spec.out.rstrip('/')}/{LOGS_FOLDER}."

    def own_section(self) -> Section | None:
        return None if self.result.total_s is None else library_section(self._library)

    def time_table(self) -> Block:
        library = self._library
        if library.real_ranks > 1:
            return super().time_table()
        # Percentiles over one rank say nothing.
        timers = dict(library.timers)
        total_s = timers.pop("total", None)
        rows = [
            (name, f"{seconds:.3f}", f"{seconds / total_s:.0%}" if total_s else None)
            for name, seconds in timers.items()
        ]
        clock = "CPU time" if library.clock == "cpu" else "wall time"
        return Table(("NCCL's timer", f"{clock}\n(s)", "share"), rows)

    def allgather_tables(self) -> list[Block]:
        return []  # the library's own section has its AllGathers


def library_section(library: Library) -> Section:
    """Return the section about the library's AllGathers, its calls of the GPU, and its settings."""
    gathers = [
        (str(number), "two-way" if allgather.two_way else "one-way", allgather.record_bytes)
        for number, allgather in enumerate(library.allgathers, start=1)
    ]
    calls = list(library.gpu_calls.items())
    caption = (
        f"A rank called the GPU {sum(library.gpu_calls.values()):,} times, and allocated "
        f"{format_bytes(library.device_bytes)} on it. These calls were the most frequent:"
    )
    blocks: list[Block] = [
        Line(f"NCCL logged: {library.timings_line}") if library.timings_line else None,
        Line(describe_variables(library.variables)) if library.variables else None,
        Table(("AllGather", "ring", "record bytes"), gathers, text_columns=2),
        Table(("function", "calls"), calls[:_MAX_GPU_CALLS_SHOWN], caption=caption),
        Folded("All GPU calls", "\n".join(f"{function} {count:,}" for function, count in calls)),
    ]
    return Section("library", "The library", blocks)


def describe_variables(variables: Mapping[str, str]) -> str:
    """Return a line with the user's environment variables."""
    return f"Your variables: {' '.join(f'{name}={value}' for name, value in variables.items())}"


def _describe_left_out(library: Library) -> str:
    if "root" in library.left_out:
        return (
            "The times leave out the network, the root and the GPU. emucoll impersonates the "
            "other ranks and replies without delay, so NCCL's timers and the counts show only the "
            "real rank's work. The time of the whole run includes emucoll's work for the other "
            "ranks. Their records are extrapolated from three hosts, so a field that first changes "
            "on a later host, such as rank / 32, is wrong without notice."
        )
    left_out = "the network and the GPU" if "network" in library.left_out else "the GPU"
    return (
        f"The times leave out {left_out}. The ranks also shared CPUs, so a cluster would have the "
        "same counts but different times."
    )
