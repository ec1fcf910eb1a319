"""The verdict of a library's profile: which function will dominate at the target."""

import shlex

from emucoll.harness.formatting import format_duration, pluralize
from emucoll.harness.report.model import Statement
from emucoll.harness.results.saving import is_saved
from emucoll.harness.scaling.profile.library.spec import gpus_per_host
from emucoll.harness.scaling.profile.ranking import fastest_growing
from emucoll.harness.scaling.profile.schema import Finding, Prediction, ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.scaling.profile.verdict import describe_sizes
from emucoll.harness.scaling.profile.wording import Wording


class LibraryWording(Wording):
    """Words the findings about a real rank's functions, and about NCCL's timers."""

    pronoun, interval = "Its CPU time", "between {} and {}"

    @property
    def rival(self) -> Finding | None:
        """Timers divide the same CPU time in another way, so they do not compete with functions."""
        findings = self.result.findings
        return fastest_growing([finding for finding in findings if finding.function] or findings)

    @property
    def whole(self) -> str:
        """Nothing is simulated, so shares refer to one rank's CPU time."""
        return "a rank's total"

    def name(self, finding: Finding) -> str:
        """Return the function with its caller, or the timer."""
        if finding.function is None:
            return f"the code within NCCL's timer {finding.phase}"
        caller = "" if finding.caller is None else f", which {finding.caller} calls"
        return f"the function {finding.function}{caller}"

    def locate(self, finding: Finding) -> list[Statement]:
        """Return nothing, since only the function's name is known."""
        return []


def library_verdict(result: ProfileResult, spec: ProfileSpec) -> list[Statement]:
    """Return the verdict about a library."""
    statements = LibraryWording(result, spec).bottleneck_statements()
    library, prediction = result.library, result.prediction
    if library is None or prediction is None:  # a run has failed
        return statements
    channels = f" with {pluralize(library.channels, 'channel')}" if library.channels else ""
    ran = f"One real rank ran NCCL {library.version}{channels}, at {describe_sizes(spec)}."
    note = (
        f"The times leave out the network, the root, the GPU, and any code that runs only above "
        f"{max(spec.n):,} ranks. A loop can also be slower once its data has left the cache."
    )
    return [
        *statements,
        Statement("time", _describe_prediction(prediction, result.held_out)),
        Statement("ran", ran),
        Statement("note", note),
        *_next_steps(result, spec),
    ]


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
    """Return the commands that measure the target, and that use the saved plan."""
    hosts = "" if spec.ranks_per_host is None else f" --ranks-per-host {spec.ranks_per_host}"
    whole_hosts = spec.target - spec.target % gpus_per_host(spec)  # `run` takes nothing else
    run = f"emucoll run -np {whole_hosts} --library {shlex.quote(spec.label)}{hosts}"
    statements = [
        Statement("next", "To measure the target itself, run:"),
        Statement("", run, is_command=True),
    ]
    if spec.save_plan is not None and is_saved(result):
        plan = f"--plan {shlex.quote(spec.save_plan)} -np {spec.target} --cluster {spec.cluster}"
        statements.append(Statement("", "To add the network to the saved plan, run:"))
        statements.append(Statement("", f"emucoll project {plan}", is_command=True))
    return statements
