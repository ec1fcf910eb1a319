"""Measures one real rank of a library, and describes its profile."""

import os
import shlex
from collections.abc import Sequence

from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.formatting import format_duration, pluralize
from emucoll.harness.report.model import Block, Statement
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.saving import is_saved, try_save
from emucoll.harness.results.storage import check_file_writable
from emucoll.harness.runtime.library.build import prepare
from emucoll.harness.runtime.library.limits import require_room
from emucoll.harness.scaling.profile.costs import Costs
from emucoll.harness.scaling.profile.library.costs import library_costs
from emucoll.harness.scaling.profile.library.measure import Runs, measure
from emucoll.harness.scaling.profile.library.plan import library_plan
from emucoll.harness.scaling.profile.library.prediction import (
    is_sampled,
    pool_stacks,
    sample_seconds,
)
from emucoll.harness.scaling.profile.library.spec import (
    check_library_profile,
    gpus_per_host,
    run_spec,
)
from emucoll.harness.scaling.profile.library.tables import library_tables
from emucoll.harness.scaling.profile.profiler import Profiler
from emucoll.harness.scaling.profile.samples import RoleSamples, Samples, save_samples
from emucoll.harness.scaling.profile.schema import Finding, Prediction, ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec, Progress
from emucoll.harness.scaling.profile.verdict import describe_sizes
from emucoll.harness.spec.plan_file import write_plan_file
from emucoll.harness.spec.run import Spec
from emucoll.machine import read_machine


class LibraryProfiler(Profiler):
    """Runs one real rank of `spec.library` among each number of ranks."""

    def prepare(self, progress: Progress) -> None:
        """Also reject a file that is no usable NCCL."""
        spec = self.spec
        check_library_profile(spec)
        require_room(run_spec(spec, max(spec.n)), read_machine(), max(spec.n), "this machine")
        if spec.save_plan is not None:
            _check_plan_file(spec.save_plan, spec.label)
        self._build = prepare(spec.label, lambda doing: progress(doing, 0.0))

    def measure(self, progress: Progress) -> Costs:
        """After a failed run there are no costs, since the others would not be comparable."""
        result = self.result
        result.environment = read_environment("asyncio")
        self._runs, result.warnings = measure(self.spec, self._build, progress)
        repeats = len(self._runs[max(self._runs)])  # the budget may have ended them
        result.spec = replace(self.spec, repeat=repeats)
        return library_costs(result, self._runs, self.spec.target)

    def uneven_runs(self) -> list[Spec]:
        """The other ranks can only be impersonated on whole hosts."""
        return [run_spec(self.spec, 125 * gpus_per_host(self.spec))]

    def target_command(self) -> str:
        """`run` takes only whole hosts."""
        spec = self.spec
        hosts = "" if spec.ranks_per_host is None else f" --ranks-per-host {spec.ranks_per_host}"
        whole_hosts = spec.target - spec.target % gpus_per_host(spec)
        return f"emucoll run -np {whole_hosts} --library {shlex.quote(spec.label)}{hosts}"

    def save(self) -> None:
        """Write the samples and the plan."""
        result, runs, out, file = self.result, self._runs, self.spec.out, self.spec.save_plan
        if out is not None and is_sampled(runs):
            try_save(result, lambda: save_samples(_samples(runs), out))
        if file is not None:
            gpus = gpus_per_host(self.spec)
            cpu_model = None if result.environment is None else result.environment.cpu_model
            try_save(result, lambda: write_plan_file(library_plan(runs, gpus, cpu_model), file))

    def name(self, finding: Finding) -> str:
        """Return the function with its caller, or the timer."""
        if finding.function is None:
            return f"the CPU time within NCCL's timer {finding.phase}"
        caller = "" if finding.caller is None else f", which {finding.caller} calls"
        return f"the function {finding.function}{caller}"

    def describe_runs(self) -> list[Statement]:
        """Return a rank's whole CPU time, the limits of that figure, and the next steps."""
        result, spec = self.result, self.spec
        library, prediction = result.library, result.prediction
        if library is None or prediction is None:  # a run has failed
            return []
        channels = f" with {pluralize(library.channels, 'channel')}" if library.channels else ""
        release = f"{library.name} {library.version}"
        ran = f"One real rank ran {release}{channels}, at {describe_sizes(spec)}."
        note = (
            "The times are a rank's CPU time. They leave out the network, the root and the GPU. A "
            "loop can also be slower once its data has left the cache."
        )
        return [
            Statement("time", _describe_prediction(prediction, result.held_out)),
            Statement("ran", ran),
            Statement("note", note),
            *_next_steps(result, spec),
        ]

    def tables(self) -> Sequence[Block]:
        """Return the tables of functions, of timers and of the other quantities."""
        return library_tables(self.result, self.spec)


def _check_plan_file(file: str, library: str) -> None:
    if os.path.realpath(file) == os.path.realpath(library):
        raise UsageError(f"--save-plan {file} would overwrite the library. Name another file.")
    check_file_writable(file, "--save-plan")
    if os.path.exists(file) and not os.access(file, os.W_OK):
        raise UsageError(f"--save-plan {file} is read-only. Name another file.")


def _samples(runs: Runs) -> Samples:
    """Return the samples of each size, those of its runs together."""
    sampled = []
    for n, repeats in runs.items():
        stacks = pool_stacks(repeats)
        sampled_s = sum(run.stacks.total() * sample_seconds(run) for run in repeats)
        samples = RoleSamples(
            role="rank",
            n=n,
            real_ranks=1,
            bring_ups=len(repeats),
            every_s=sampled_s / stacks.total(),
            stacks=[list(stack) for stack in stacks],
            counts=list(stacks.values()),
        )
        sampled.append(samples)
    return Samples(sampled=sampled)


def _describe_prediction(prediction: Prediction, held_out: Prediction | None) -> str:
    parts = "in total" if prediction.sum_of == "whole" else f"in all {prediction.sum_of} together"
    text = (
        f"A rank needs {format_duration(prediction.cpu_s)} of CPU time {parts} (projected; "
        f"between {format_duration(prediction.low_s)} and {format_duration(prediction.high_s)})."
    )
    if held_out is None or not held_out.measured_s:
        return text
    return (
        f"{text} As a test, emucoll projected {held_out.n:,} ranks from the smaller sizes. That "
        f"gave {format_duration(held_out.cpu_s)}, and the measured time was "
        f"{format_duration(held_out.measured_s)}."
    )


def _next_steps(result: ProfileResult, spec: ProfileSpec) -> list[Statement]:
    """Return the command that uses the saved plan."""
    if spec.save_plan is None or not is_saved(result):
        return []
    plan = f"--plan {shlex.quote(spec.save_plan)} -np {spec.target} --cluster {spec.cluster}"
    return [
        Statement("next", "To add the network to the saved plan, run:"),
        Statement("", f"emucoll project {plan}", is_command=True),
    ]
