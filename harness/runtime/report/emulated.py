"""The report of a run: whether it worked, how long it took, what took longest, and its tables."""

from collections.abc import Iterator
from statistics import median

from emucoll.formation.lookup import LARGE_SHARE_OF_LOOKUP, PROVIDE_ADDRESSES
from emucoll.harness.formatting import format_bytes, format_duration, join_words, pluralize
from emucoll.harness.report.common import describe_environment, describe_saving
from emucoll.harness.report.model import Block, Missing, Report, Section, Statement, labelled
from emucoll.harness.report.terminal import text_lines
from emucoll.harness.results.barriers import describe_order
from emucoll.harness.results.files import FileChanges, describe_file_changes
from emucoll.harness.results.phases import EMUCOLL_ONLY_PHASES, largest_phase
from emucoll.harness.results.program_lines import depends_on_timing
from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.report.options import describe_options
from emucoll.harness.runtime.report.tables import (
    deliveries_table,
    is_partial,
    nccl_tests_table,
    phases_table,
    repeats_table,
    work_tables,
)
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.workloads import workload_of
from emucoll.plans.steps import ADDRESSES, REST

_MILD_WARNINGS = (
    *("start-window", "saturated-both-ways", "no-barrier"),
    *("backlog_store", "backlog_root", "store-not-kept", "not-compiled"),
)
_WARNINGS_IN_VERDICT = ("steps",)
"""The warnings that the verdict of a successful run makes needless."""


class RunReporter:
    """Builds the report of emulated ranks. Other workloads override what differs."""

    def __init__(self, result: RunResult, spec: Spec) -> None:
        self.result, self.spec, self.workload = result, spec, workload_of(spec)

    def build(self, command: str) -> Report:
        """Return the report. `command` is how to repeat the run, if a section has no data."""
        result = self.result
        return Report(
            result=result,
            title=f"{self.spec.label}: {self.describe_ranks()}",
            verdict=self._verdict(),
            setup=self._setup(),
            sections=[self.own_section(), self.time_section(command), self.counts_section(command)],
            limits=self.describe_limits(),
            saved=self.describe_saving(describe_saving(result, self.spec.out)),
            routine_warnings=_WARNINGS_IN_VERDICT if result.ok else (),
            mild_warnings=_MILD_WARNINGS,
        )

    def _verdict(self) -> list[Statement]:
        result = self.result
        statements = [Statement("OK", self.describe_success())] if result.ok else []
        # Only a simulated run has a cluster.
        cluster = self.spec.cluster
        where = "over real sockets"
        if cluster:
            where = f"in virtual time, on a model of the cluster {cluster}"
        if result.hosts:
            where += f" on {pluralize(len(result.hosts), 'host')}"
        statements.append(Statement("ran", self.describe_work(where)))
        if result.total_s is not None:
            time = self._describe_repeats() or self.describe_time(result.total_s)
            statements += [Statement("time", time), *self.highlights()]
        if result.order is not None:
            statements += labelled("order", describe_order(result.order))
        return [*statements, *self.side_effects(), *labelled("note", self.notes())]

    def side_effects(self) -> list[Statement]:
        """Return what the user's code has done to their files, even if the run has failed."""
        script = self.result.script
        changes = self.result.file_changes if script is None else script.file_changes
        statements = labelled("files", describe_file_changes(changes or FileChanges()))
        return [statement._replace(has_path=True) for statement in statements]

    def _setup(self) -> Block:
        result, lines = self.result, [describe_options(self.result, self.spec)]
        # A real server is NCCL's root or PyTorch's store, in place of emucoll's built-in one.
        lines += [
            f"The {role} was {server}."
            for role, server in result.servers.items()
            if server != "built-in"
        ]
        lines += filter(None, [self.describe_simulation()])
        if result.environment is not None:
            lines.append(describe_environment(result.environment))
        return lines

    def describe_simulation(self) -> str | None:
        """Say what a run in virtual time has cost on this machine."""
        if (cost := self.result.simulation) is None:
            return None
        events, time = pluralize(cost.events, "event"), format_duration(cost.seconds)
        return (
            f"Simulating {events} took {time} and "
            f"{format_bytes(cost.peak_rss_bytes)} of memory on this machine. The ranks' times "
            f"and traffic have the hash {self.result.trace_hash}, which an identical run has too."
        )

    def describe_ranks(self) -> str:
        """Return the ranks of the run, such as `64 ranks`."""
        return pluralize(self.spec.nranks, "rank")

    @property
    def all_ranks(self) -> str:
        """The ranks as the subject of a sentence."""
        return "The rank" if self.spec.nranks == 1 else f"All {self.spec.nranks:,} ranks"

    @property
    def verified_blocks(self) -> int:
        """The number of blocks whose content was checked."""
        gathers = self.result.allgathers
        return sum(gather.transfers or 0 for gather in gathers if gather.wrong is not None)

    def describe_success(self) -> str:
        """Say what the ranks of a successful run have achieved."""
        gathers, ranks = self.result.allgathers, self.all_ranks
        if not self.workload.forms_ring:
            return f"{ranks} finished."
        verified = "emucoll verified each rank's neighbours."
        if any(warning.code == "not-verified" for warning in self.result.warnings):
            verified = "The ring was not verified."
        if not gathers:
            return f"{ranks} formed the ring. {verified} No AllGather ran."
        verified += " No block was verified."
        if self.verified_blocks:
            blocks = pluralize(self.verified_blocks, "block")
            verified = f"emucoll verified every byte of the {blocks} that arrived."
        if not (partial := list(filter(is_partial, gathers))):
            return f"{ranks} initialized. {verified}"
        longest = max(partial, key=lambda gather: gather.of_steps or 0)
        whose = "the AllGather's" if len(partial) == 1 else "the longest AllGather's"
        steps = f"{longest.steps:,} of {whose} {longest.of_steps:,} steps"
        return f"{ranks} formed the ring, but ran only {steps} (--steps). {verified}"

    def describe_work(self, where: str) -> str:
        """Say what the ranks ran. `where` names the world."""
        # After a failure, perhaps no rank has even started.
        has_run = self.result.error is None or self.result.total_s is not None
        done, tried = ("simulated", "simulate") if self.spec.cluster else ("ran", "run")
        verb = done if has_run else f"tried to {tried}"
        return f"emucoll {verb} {self.workload.describe()} {where}."

    def repeated_times(self) -> dict[str, list[float]]:
        """Return the times of the repeats by their names, beginning with the main metric."""
        repeats = self.result.repeats
        formations = [repeat.formation_s for repeat in repeats if repeat.formation_s is not None]
        return {"whole run": [repeat.total_s for repeat in repeats], "formation": formations}

    def _describe_repeats(self) -> str | None:
        times, *_ = self.repeated_times().values()
        if len(times) < 2:
            return None
        low, middle, high = (format_duration(pick(times)) for pick in (min, median, max))
        return (
            f"{self.workload.metrics.main_subject} was {middle} ({self.result.kind}). That is the "
            f"median of {len(times)} runs, which ranged from {low} to {high}. All other numbers "
            "describe the last run."
        )

    def describe_time(self, total_s: float) -> str:
        """Say how long a single run took."""
        text = f"The run took {format_duration(total_s)} ({self.result.kind})."
        formation = self.result.formation
        if formation is None or formation.seconds is None:
            return text
        return f"{text} The ring had formed after {format_duration(formation.seconds)}."

    def highlights(self) -> list[Statement]:
        """Return what stands out in the run."""
        is_emulated = self.workload.uses_workers
        result, phase = self.result, largest_phase(self.result, self._waits_for_emucoll())
        if phase is None or phase.mean_s is None or not result.mean_total_s:
            return []
        time, share = format_duration(phase.mean_s), f"{phase.mean_s / result.mean_total_s:.0%}"
        text = f"The longest phase was {phase.name}, with {time} or {share} of a rank's time."
        if phase.name == REST and is_emulated:
            text = f"A rank spent {time}, or {share} of its time, between the program's calls."
        elif any(part.within == phase.name for part in result.phases):
            text += " That does not include the phases within it."
        return [Statement("longest", text)]

    def _waits_for_emucoll(self) -> list[str]:
        """Return the run's phases that no real job has."""
        names = ["admission", *EMUCOLL_ONLY_PHASES]
        # For emulated ranks, `rest` is the time between phases, in which a worker runs its other
        # ranks. A program also runs its own code then. In a real library, it is a timer of NCCL.
        if self.workload.uses_workers and self.workload.forms_ring:
            names.append(REST)
        return [phase.name for phase in self.result.phases if phase.name in names]

    def notes(self) -> Iterator[str]:
        """Yield the ways in which the run's times differ from a real cluster's."""
        result, spec = self.result, self.spec
        if result.kind == "measured" and result.total_s is not None:
            if result.saturated or not spec.hop_delay_s:
                cpus = "their hosts' CPUs" if result.hosts else "this machine's CPUs"
                same = "" if depends_on_timing(result) else "the same counts but "
                yield f"The ranks shared {cpus}. A cluster has {same}different times."
            if result.charged_s:
                yield (
                    f"Each rank waited {format_duration(result.charged_s)} in place of a "
                    "computation that was timed beforehand (charged)."
                )
        store = result.work.store
        clients = 0 if store is None else store.connections or 0
        lookups_s = [phase.max_s or 0.0 for phase in result.phases if phase.name == ADDRESSES]
        is_slow = sum(lookups_s) > LARGE_SHARE_OF_LOOKUP * (result.total_s or 0.0)
        if is_slow and clients >= spec.nranks > spec.host_map.count and result.kind != "measured":
            yield f"Every rank asks the store for its peers in {ADDRESSES}. {PROVIDE_ADDRESSES}"
        if lookups_s and clients >= 2 * spec.nranks:
            yield (
                f"Each rank connects to the store again in {ADDRESSES}, to look up its peers. "
                "A formation avoids that if it leaves its StoreClient open in rank.kept."
            )
        # Earlier AllGathers may only prepare the last one, as that of the addresses does for bruck.
        last = result.allgathers[-1:]
        if spec.nranks > 2 and any(gather.flow == "cut-through" for gather in last):
            is_two_way = last[0].of_steps == spec.nranks // 2
            yield (
                "Unlike NCCL, this AllGather merges blocks. To send them one by one, use "
                f"--allgather {'ring-bidir-headerless' if is_two_way else 'ring'}."
            )

    def describe_limits(self) -> str | None:
        """Return what the run cannot show, beyond its `notes`."""
        if not self.result.saturated or self.result.total_s is None:
            return None
        return "emucoll kept all CPUs busy, so the wall time is the sum of all ranks' work."

    def describe_saving(self, text: str) -> str:
        """Add the workload's own files to `text`, which says where the result is."""
        return text

    def own_section(self) -> Section | None:
        """Return the section that only this kind of workload has."""
        return None

    def time_section(self, command: str) -> Section | Missing:
        """Return the time by phase."""
        if not self.result.phases:
            why = "The run ended before the ranks reported their phases."
            return Missing.after_failure("time", why, command)
        blocks = [self.time_table(), self._formation_rate(), repeats_table(self.repeated_times())]
        if waits := self._waits_for_emucoll():
            blocks.append(f"The longest phase is chosen without {join_words(waits)}.")
        return Section("time", "Time by phase", blocks)

    def time_table(self) -> Block:
        """Return the table of the phases."""
        return phases_table(self.result)

    def _formation_rate(self) -> str | None:
        formation = self.result.formation
        if formation is None or formation.ranks_per_s is None:
            return None
        roots = f" and {formation.roots:,} roots" if (formation.roots or 0) > 1 else ""
        return (
            f"The ring formed at a rate of {formation.ranks_per_s:,.0f} ranks per second, using "
            f"the {formation.name} formation{roots}."
        )

    def allgather_tables(self) -> list[Block]:
        """Return the tables about the AllGathers."""
        gathers = self.result.allgathers if self.result.nranks else []
        return [nccl_tests_table(self.result), deliveries_table(gathers)]

    def counts_section(self, command: str) -> Section | Missing:
        """Return the traffic, the memory and the descriptors, which hold on a cluster, too."""
        blocks = [*self.allgather_tables(), *work_tables(self.result)]
        if not text_lines(blocks):
            why = "The run ended before its work was counted."
            return Missing.after_failure("counts", why, command)
        return Section("counts", "Work and memory", blocks)
