"""Measures a torchrun script, and describes its profile."""

from collections.abc import Sequence
from dataclasses import replace

import msgspec

from emucoll.harness.exit_codes import WRONG
from emucoll.harness.formatting import format_duration, format_or_dash, format_quantity, pluralize
from emucoll.harness.report.model import Block, Statement, Table, labelled
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import RunFailed, RunWarning
from emucoll.harness.runtime.report.script import notes_on_steps
from emucoll.harness.scaling.estimate.size_runs import failed_run, uneven_sizes
from emucoll.harness.scaling.profile.costs import Costs
from emucoll.harness.scaling.profile.profiler import Profiler
from emucoll.harness.scaling.profile.schema import UNITS, Finding
from emucoll.harness.scaling.profile.script.costs import script_costs, step_at_target
from emucoll.harness.scaling.profile.script.limits import project_limits
from emucoll.harness.scaling.profile.script.measure import Measurements
from emucoll.harness.scaling.profile.script.spec import check_script_profile, run_spec
from emucoll.harness.scaling.profile.spec import Progress
from emucoll.harness.scaling.profile.tables import format_exponent, format_growth
from emucoll.harness.scaling.profile.verdict import describe_sizes, describe_total
from emucoll.harness.scaling.profile.wording import format_amount
from emucoll.harness.spec.library_plan import MAX_REACH
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.script import installed_torch

_UNEVEN_RUN_S = 60.0


class ScriptProfiler(Profiler):
    """Runs a few real ranks of `spec.script` at growing sizes."""

    limits = (
        "The times leave out imports, GPU kernels, compilation, and the files of C libraries. CPU "
        "times are those of this machine. A rank that differs only by its data is not seen."
    )

    def prepare(self, progress: Progress) -> None:
        """Also make sure that the cluster and PyTorch exist."""
        check_script_profile(self.spec)
        self.result.cluster = find_cluster(self.spec.cluster, self.spec.target).profile.text
        installed_torch()

    def measure(self, progress: Progress) -> Costs:
        """After a failure or an interruption, return what the other sizes show."""
        result, measurements = self.result, Measurements(self.spec)
        result.environment = read_environment("virtual")
        failure: BaseException | None = None
        try:
            measurements.run_all(progress)
        except BaseException as error:
            failure = error
        if failure is None and measurements.decisive_failure is not None:
            failure = RunFailed(measurements.decisive_failure)
        if failure is not None and not measurements.runs:
            raise failure
        runs, target = measurements.runs, self.spec.target
        largest = max(runs, key=lambda run: run.n)
        result.spec = msgspec.structs.replace(self.spec, n=tuple(sorted({run.n for run in runs})))
        result.kind, result.script = "measured", largest.result.script
        result.warnings = measurements.warnings()
        if target > MAX_REACH * largest.n:
            text = (
                f"The target is {target / largest.n:,.0f} times the largest size that ran. A cost "
                "that begins in a larger job is not seen."
            )
            result.warnings.append(RunWarning(code="far-target", text=text))
        if (at_target := measurements.failures.get(target)) is not None and at_target.error:
            result.target_run = failed_run(target, at_target.error)
            if at_target.exit_code != WRONG:  # a deadline, or the memory of this machine
                result.target_run = msgspec.structs.replace(result.target_run, outcome="too-slow")
        costs = script_costs(runs, self.spec)
        if measurements.memory_ceiling is not None:
            advice = (
                f"This machine's memory was too small for {measurements.memory_ceiling:,} ranks. "
                "Use a machine with more memory, or a smaller model."
            )
            costs = replace(costs, advice=advice)
        if largest.per_step:
            result.step_at_target_s, result.step_location = step_at_target(costs.costs)
        result.fails, near_timeouts = project_limits(runs, costs.costs, self.spec)
        result.warnings += near_timeouts
        result.unseen_branches = (
            largest.result.script.unseen_branches if largest.result.script else []
        )
        return replace(costs, failure=failure)

    def uneven_runs(self) -> list[Spec]:
        """Return one size that is both kinds of uneven, since each run takes seconds."""
        spec = run_spec(self.spec, uneven_sizes(self.spec.ranks_per_host or 8)[-1])
        if spec.nranks > max(self.spec.n):
            return []
        return [msgspec.structs.replace(spec, deadline_s=min(spec.deadline_s, _UNEVEN_RUN_S))]

    def _target_options(self) -> list[str]:
        return ["--", *self.spec.script_args] if self.spec.script_args else []

    def name(self, finding: Finding) -> str:
        """Return the resource, who uses it, and the line."""
        owner = "a rank" if finding.entity == "rank" else finding.entity
        subject = {
            "cpu": f"the CPU time of {owner}",
            "wait": "the time that the job waits for the network and the store",
            "storage": "the time that the job waits for its files",
            "memory": f"the host memory of {owner}",
            "gpu-memory": f"the GPU memory of {owner}",
        }.get(finding.resource, finding.resource)
        return f"{subject} at {finding.location}"

    def describe_runs(self) -> list[Statement]:
        """Also name PyTorch's version and the number of real ranks."""
        spec, script = self.spec, self.result.script
        if script is None:
            return []
        # Lines on different ranks overlap, so the total of a run is less than the sum of its lines.
        total = msgspec.structs.replace(self.result, whole_at_target_s=None)
        basis = "projected"
        if spec.target in spec.n:
            basis = "simulated, with the CPU time that was measured here"
        ran = (
            f"emucoll ran {spec.label} with PyTorch {script.torch_version} at "
            f"{describe_sizes(spec)}. The largest job had "
            f"{pluralize(len(script.real_ranks), 'real rank')}."
        )
        return [describe_total(total, spec, basis), *self._steps(), Statement("ran", ran)]

    def _steps(self) -> list[Statement]:
        result, step_s = self.result, self.result.step_at_target_s
        if step_s is None or result.script is None or result.script.steps is None:
            return []
        count = result.script.steps.count
        text = f"Each of the {count:,} steps takes about {format_duration(step_s)} (projected)"
        text += (
            f", of which {result.step_location} takes the most." if result.step_location else "."
        )
        if result.total_at_target_s is not None:
            once_s = max(0.0, result.total_at_target_s - count * step_s)
            text += f" The other {format_duration(once_s)} of the total are paid once."
        return labelled("steps", [text, *notes_on_steps(result.script.steps)])

    def tables(self) -> Sequence[Block]:
        """Return the findings, and each line's amount at each size."""
        result, spec = self.result, self.spec
        findings = [
            (
                *(finding.location, finding.user_location, finding.entity, finding.resource),
                *(format_growth(finding), format_exponent(finding)),
                _format_amount(finding),
                format_or_dash(finding.share_at_target, ".1%"),
            )
            for finding in result.findings
        ]
        head = ("line", "your line", "who", "resource", "growth", "exponent")
        caption = f"The findings at {spec.target:,} ranks, starting with the worst."
        figures = [
            (
                *(figure.location or figure.phase, figure.resource, format_growth(figure)),
                *(format_quantity(figure.at(n), figure.unit) for n in spec.n),
            )
            for figure in result.figures
        ]
        return [
            Table(
                (*head, f"at {spec.target:,}", "share"), findings, len(head), caption, is_data=True
            ).unless_empty(),
            Table(
                ("line", "resource", "growth", *(f"at {n:,}" for n in spec.n)),
                figures,
                text_columns=3,
                caption="What each line took. `wait` and `storage` are simulated.",
                is_folded=True,
            ),
        ]


def _format_amount(finding: Finding) -> str | None:
    if finding.at_target is None:
        return None
    return format_amount(finding.at_target, UNITS.get(finding.resource))
