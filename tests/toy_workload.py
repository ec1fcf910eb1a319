"""A workload that emucoll does not have: it adds up a file of costs, and starts no rank.

`--program FILE.cost` chooses it, so it needs no field of its own in `Spec`. Each line of the file,
such as `3 n^2`, is a number of messages that n ranks send, one after the other.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from emucoll.harness.exit_codes import OK
from emucoll.harness.report.model import Report, Statement
from emucoll.harness.report.progress import Progress
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.schema import RunResult, WorkByRole
from emucoll.harness.results.work import Work
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.workload import Metrics, Workload

MESSAGE_S = 1e-6
COLUMNS = ("total_s", "ranks.messages")


class ToyWorkload(Workload):
    kind, noun, worlds = "program", "a file of costs", ("virtual",)
    metrics = Metrics(main="total_s", main_subject="The time", fitted=COLUMNS)
    uses_workers = False
    forms_ring = False

    @classmethod
    def is_chosen(cls, options: Mapping[str, object]) -> bool:
        return str(options.get("program")).endswith(".cost")

    @classmethod
    def fill_in(cls, fields: dict[str, Any]) -> None:
        fields["formation"] = "toy"

    def check(self) -> None:
        messages_by_line(self.source_file, self.spec.nranks)

    def describe(self) -> str:
        return f"the costs in {self.source_file}"

    @property
    def source_file(self) -> Path:
        return Path(self.spec.label)


def messages_by_line(file: Path, nranks: int) -> dict[str, int]:
    """Return the messages that each line stands for, by `file:line`."""
    messages = {}
    for number, line in enumerate(file.read_text().splitlines(), start=1):
        factor, power = map(int, line.split(" n^"))
        messages[f"{file}:{number}"] = factor * nranks**power
    return messages


def run(spec: Spec, progress: Progress) -> RunResult:
    # Higher layers are imported late, because they import the table that imports this module.
    from emucoll.harness.runtime.run import keep_result

    messages = sum(messages_by_line(Path(spec.label), spec.nranks).values())
    result = RunResult(
        kind="simulated",
        spec=spec,
        environment=read_environment("virtual"),
        ok=True,
        exit_code=OK,
        nranks=spec.nranks,
        total_s=messages * MESSAGE_S,
        work=WorkByRole(ranks=Work(messages=messages)),
    )
    return keep_result(result, spec.out)


def examine(spec: Spec) -> Report:
    from emucoll.harness.runtime.doctor_report import build_report, doctor_result

    result = doctor_result(spec, fits=True, limits=[], warnings=[])
    return build_report(result, [Statement("OK", "The costs can be read.")])


def make_profiler() -> type:
    from emucoll.harness.scaling.profile.costs import Costs, JobCost, Place, Quantity, sum_times
    from emucoll.harness.scaling.profile.profiler import Profiler

    class ToyProfiler(Profiler):
        def measure(self, progress: object) -> Costs:
            messages = {n: messages_by_line(Path(self.spec.label), n) for n in self.spec.n}
            costs = []
            for line in messages[self.spec.n[0]]:
                seconds = {n: [by_line[line] * MESSAGE_S] for n, by_line in messages.items()}
                labels = {"resource": "wait", "kind": "simulated", "location": line}
                time = Quantity.fit(seconds, None, self.spec.target, **labels)
                costs.append(JobCost(amount=time, place=Place(line, user_location=line)))
            whole = sum_times(costs)
            quantities = [cost.amount for cost in costs]
            return Costs(costs=costs, quantities=quantities, whole=whole, total_s=whole.value)

    return ToyProfiler


def default_check(given: Mapping[str, Any]) -> dict[str, Any]:
    return {
        "runs": [{**given, "np": "8..128"}],
        "gates": [
            {"exact": "ranks.messages"},
            {"law": "ranks.messages", "at-most": "base"},
            {"projection": "total_s"},
        ],
    }
