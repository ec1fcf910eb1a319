"""The report of a run of a user's torchrun script."""

from collections import Counter
from collections.abc import Iterator

from emucoll.harness.formatting import format_bytes, format_duration, join_words, pluralize
from emucoll.harness.report.model import (
    Block,
    Missing,
    Row,
    Section,
    Statement,
    Table,
    Text,
    labelled,
)
from emucoll.harness.results.phases import largest_phase
from emucoll.harness.results.script import (
    COLLECTIVES,
    CONNECT,
    GROUPS,
    PAUSES,
    SCRIPT_CPU,
    STORAGE,
    STORE_REQUESTS,
    TURNS,
    Answer,
    ScriptLine,
    ScriptResult,
    ScriptSteps,
)
from emucoll.harness.runtime.report.emulated import RunReporter
from emucoll.harness.runtime.report.script_storage import describe_storage, storage_table

_NOTICEABLE_S = 0.05
_MANY_PEERS = 255
"""Smaller groups, such as those of experts, connect all their pairs in ordinary jobs."""
_MAX_ROWS, _MAX_BRANCHES = 200, 3
_ANSWERS: dict[Answer, str] = {
    "exact": "exact",
    "fitted": "fitted to the real ranks",
    "guessed": "guessed",
}
_PHASES = {
    SCRIPT_CPU: "the script's own CPU time",
    PAUSES: "sleeping, or waiting for child processes",
    TURNS: "waiting for absent ranks that take turns",
    CONNECT: "connecting to the store",
    GROUPS: "connecting the process groups",
    COLLECTIVES: "running the collectives",
    STORE_REQUESTS: "serving the script's requests to the store",
    STORAGE: "reading and writing files",
}
LIMITS_OF_TIME = (
    "The time leaves out imports, GPU kernels, compilation, and NCCL's work on GPUs and NICs. "
    "Collectives are charged the latency and bandwidth of the cluster's TCP network, so large "
    "tensors would be faster over NVLink or RDMA. Files are not seen when C libraries or child "
    "processes use them, or when they are read through mmap."
)


def describe_phase(name: str) -> str:
    """Return what happens in a top-level phase of a script, in a few words."""
    return _PHASES.get(name, "waiting for the last rank to start")


def describe_slowest_line(script: ScriptResult, phase: str) -> str | None:
    """Return a sentence that names the slowest row of a simulated phase, if that has rows."""
    rows: list[tuple[str, ScriptLine, float | None]] = []
    if phase == GROUPS:
        rows += (
            (f"the groups {row.kind} ({row.backend})", row, row.seconds) for row in script.groups
        )
    elif phase == COLLECTIVES:
        rows += ((f"the calls of {row.op}", row, row.seconds) for row in script.collectives)
    elif phase == STORE_REQUESTS:
        rows += ((f"the calls of {row.op}", row, row.seconds) for row in script.store_calls)
    elif phase == STORAGE:
        rows += (("the files", row, row.seconds) for row in script.storage)
    if not rows:
        return None
    what, line, seconds = max(rows, key=lambda row: row[2] or 0.0)
    return (
        f"The slowest are {what} at {line.full_location}, with {format_duration(seconds or 0.0)}."
    )


def _seconds(seconds: float | None) -> str | None:
    return None if seconds is None else f"{seconds:.3f}"


def notes_on_steps(steps: ScriptSteps) -> list[str]:
    """Return the reason to doubt the time of a step, if there is one."""
    if steps.count > 2:
        return []
    return [
        "Only the second step was timed, and it may include work that happens once, such as DDP's "
        "rebuilding of its buckets. Run at least 3 steps."
    ]


class ScriptReporter(RunReporter):
    """Shows the real ranks, the groups, and how each collective was answered."""

    @property
    def _script(self) -> ScriptResult:
        assert self.result.script is not None
        return self.result.script

    def describe_success(self) -> str:
        stops = {rank.stopped_at for rank in self._script.ranks if rank.stopped_at}
        end = f"until {join_words(sorted(stops))}" if stops else "to its end"
        real, ranks = len(self._script.real_ranks), pluralize(self.spec.nranks, "rank")
        which = f"all {ranks}" if real == self.spec.nranks else f"{real} of {ranks}"
        return f"The script ran {end} on {which}."

    def describe_work(self, where: str) -> str:
        if self.result.script is None:
            return f"emucoll tried to run {self.workload.describe()}."
        script = self._script
        text = f"emucoll ran {self.workload.describe()} with PyTorch {script.torch_version}"
        if self.spec.real == "all":
            return f"{text}. The real gloo carried its collectives."
        answers = Counter(call.answer for call in script.calls)
        parts = [
            f"{how} at {pluralize(answers[answer], 'line')}"
            for answer, how in _ANSWERS.items()
            if answers[answer]
        ]
        if not parts:
            return f"{text}."
        return f"{text}. The results of its collectives were {join_words(parts)}."

    def describe_time(self, total_s: float) -> str:
        text = f"On the cluster {self.spec.cluster}, this would take {format_duration(total_s)}."
        own_s = {phase.name: phase.mean_s or 0.0 for phase in self.result.phases}
        parts = [f"{format_duration(own_s[SCRIPT_CPU])} is the script's CPU time (measured here)"]
        parts += [
            f"{format_duration(own_s[name])} is {_PHASES[name]}"
            for name in (PAUSES, TURNS)
            if name in own_s
        ]
        if own_s.get(STORAGE, 0.0) >= _NOTICEABLE_S:
            parts.append(f"{format_duration(own_s[STORAGE])} is storage (simulated)")
        named = SCRIPT_CPU, PAUSES, TURNS, STORAGE
        rest_s = max(0.0, total_s - sum(own_s.get(name, 0.0) for name in named))
        return (
            f"{text} Of that, {', '.join(parts)}, and {format_duration(rest_s)} is communication "
            "(simulated)."
        )

    def _longest(self) -> list[Statement]:
        phase, total_s = largest_phase(self.result), self.result.total_s
        if phase is None or not phase.mean_s or not total_s:
            return []
        text = (
            f"The largest part is {describe_phase(phase.name)}, with "
            f"{format_duration(phase.mean_s)} or {phase.mean_s / total_s:.0%} ({phase.kind})."
        )
        line = describe_slowest_line(self._script, phase.name)
        return [Statement("longest", f"{text} {line}" if line else text)]

    def highlights(self) -> list[Statement]:
        script = self._script
        busiest = max(script.ranks, key=lambda rank: rank.cpu_s)
        cpu = format_duration(busiest.cpu_s)
        texts = [f"Rank {busiest.rank} used the most CPU time, {cpu} (measured)."]
        if script.busy_lines and (line := script.busy_lines[0]).cpu_s >= _NOTICEABLE_S:
            texts[0] += (
                f" The busiest line was {line.full_location}, with {format_duration(line.cpu_s)}"
            )
            texts = [f"{texts[0]}:", line.code] if line.code else [f"{texts[0]}."]
        memory = (
            f"A rank needed up to {format_bytes(script.peak_rss_bytes)} on its host and "
            f"{format_bytes(script.peak_gpu_bytes)} on its GPU."
        )
        if buffer_bytes := max(rank.connection_gpu_bytes for rank in script.ranks):
            memory += f" NCCL's connections to its peers add about {format_bytes(buffer_bytes)}."
        return [
            *self._steps(),
            *self._longest(),
            *self._peers(),
            *labelled("storage", describe_storage(script, self.spec.nranks)),
            *labelled("cpu", texts),
            Statement("memory", memory),
        ]

    def _peers(self) -> list[Statement]:
        call = max(self._script.collectives, key=lambda call: call.connected_peers, default=None)
        if call is None or call.connected_peers < _MANY_PEERS:
            return []
        who = "each rank" if call.op.startswith("all_to_all") else "the root"
        text = (
            f"For the {call.op} at {call.full_location}, NCCL connects {who} to "
            f"{call.connected_peers:,} peers. emucoll does not test whether its sockets and queue "
            "pairs suffice for that."
        )
        return [Statement("peers", text)]

    def _steps(self) -> list[Statement]:
        if (steps := self._script.steps) is None:
            return []
        text = (
            f"Of the total, {format_duration(steps.once_s)} is paid once. Each of the "
            f"{steps.count:,} steps adds about {format_duration(steps.step_s)}, without its GPU "
            "kernels."
        )
        if steps.slowest_location is not None:
            text += (
                f" The slowest line of a step is {steps.slowest_location}, with "
                f"{format_duration(steps.slowest_s)}."
            )
        return labelled("steps", [text, *notes_on_steps(steps)])

    def notes(self) -> Iterator[str]:
        if self.result.script is not None and len(self._script.real_ranks) < self.spec.nranks:
            branches = self._script.unseen_branches
            yield from branches[:_MAX_BRANCHES]
            if len(branches) > _MAX_BRANCHES:
                yield f"--json lists all {len(branches):,} such conditions."
            yield (
                "A rank that differs from all real ranks only by its data is not seen. To run a "
                "certain rank, use --real-ranks."
            )

    def describe_limits(self) -> str:
        return LIMITS_OF_TIME

    def own_section(self) -> Section | None:
        if self.result.script is None:
            return None
        return ScriptTables(self.result.script).section()

    def time_section(self, command: str) -> Section | Missing:
        return super().time_section(command) if self.result.phases else Section("time", "Time", [])

    def time_table(self) -> Block:
        rows: list[Row] = [
            (phase.name, _seconds(phase.mean_s), phase.kind, describe_phase(phase.name))
            for phase in self.result.phases
        ]
        rows.append(("total", _seconds(self.result.total_s), "", ""))
        head = ("phase", "time\n(s)", "kind", "what")
        return Table(head, rows, extra_text_columns=head[-2:])

    def counts_section(self, command: str) -> Section:
        return Section("counts", "Work and memory", [])


class ScriptTables:
    """The tables about what a script has done."""

    def __init__(self, script: ScriptResult) -> None:
        self._script = script

    def section(self) -> Section:
        """Return the section with all tables."""
        tables = (
            self._ranks(),
            self._groups(),
            *self._collectives(),
            self._store(),
            storage_table(self._script, _MAX_ROWS),
            self._busy_lines(),
        )
        return Section("script", "The script", tables)

    def _ranks(self) -> Block:
        rows = [
            (
                *(rank.rank, rank.host, f"{rank.cpu_s:.2f}", f"{rank.import_cpu_s:.2f}"),
                *(
                    f"{rank.emulation_cpu_s:.2f}",
                    rank.peak_rss_bytes,
                    rank.peak_gpu_bytes,
                    rank.why,
                ),
            )
            for rank in self._script.ranks
        ]
        times = ("script\n(s)", "imports\n(s)", "emulation\n(s)")
        head = ("real rank", "host", *times, "host peak\n(B)", "GPU peak\n(B)", "why")
        return Table(head, rows, text_columns=2, extra_text_columns=("why",)).unless_empty()

    def _groups(self) -> Block:
        rows = [
            (
                *(groups.kind, groups.backend, groups.init, "yes" if groups.is_used else "no"),
                *(groups.count, groups.size, _seconds(groups.seconds), groups.full_location),
            )
            for groups in self._script.groups[:_MAX_ROWS]
        ]
        head = ("groups", "backend", "init", "used", "count", "size", "simulated\n(s)", "line")
        return Table(head, rows, text_columns=4, extra_text_columns=("line",)).unless_empty()

    def _collectives(self) -> list[Block]:
        calls = self._script.collectives
        rows = [
            (
                *(call.op, call.answer, call.group, call.group_size, call.calls, call.bytes),
                *(_seconds(call.seconds), call.full_location),
            )
            for call in calls[:_MAX_ROWS]
        ]
        head = ("collective", "answer", "group", "size", "calls", "bytes", "simulated\n(s)", "line")
        guesses = {call.location: call.reason for call in calls if call.answer == "guessed"}
        notes = [
            f"The answer at {location} was guessed. {why}" for location, why in guesses.items()
        ]
        if len(calls) > _MAX_ROWS:
            notes.append(f"--json lists all {len(calls):,} rows.")
        table = Table(head, rows, text_columns=3, extra_text_columns=("line",)).unless_empty()
        return [[table, *(Text(note, look="quiet") for note in notes)]] if table else []

    def _store(self) -> Block:
        rows = [
            (
                call.op,
                call.answer,
                call.calls,
                call.requests,
                call.bytes,
                _seconds(call.seconds),
                call.full_location,
            )
            for call in self._script.store_calls[:_MAX_ROWS]
        ]
        head = ("store", "answer", "calls", "requests", "bytes", "simulated\n(s)", "line")
        return Table(head, rows, text_columns=2, extra_text_columns=("line",)).unless_empty()

    def _busy_lines(self) -> Block:
        lines = [line for line in self._script.busy_lines if line.cpu_s >= _NOTICEABLE_S]
        rows = [(line.full_location, line.rank, f"{line.cpu_s:.2f}", line.code) for line in lines]
        return Table(
            ("busy line", "rank", "CPU\n(s)", "code"), rows, extra_text_columns=("code",)
        ).unless_empty()
