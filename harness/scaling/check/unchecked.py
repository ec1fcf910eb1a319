"""Says what a check has not checked, so that a pass is not taken for more than it is."""

from collections.abc import Iterator, Sequence

from emucoll.harness.formatting import join_words
from emucoll.harness.scaling.check.at_target import COMPUTATION, MEMORY, WAITING
from emucoll.harness.scaling.check.schema import GateResult
from emucoll.harness.scaling.check.spec import CheckSpec


def describe_unchecked(spec: CheckSpec, gates: Sequence[GateResult]) -> Iterator[str]:
    """Yield a sentence for each thing that none of the judged `gates` can have seen."""
    if not spec.runs:
        return
    judged = [gate for gate in gates if gate.nranks is not None]  # emucoll's own have no size
    metrics, kinds = {gate.metric for gate in judged}, {gate.kind for gate in judged}
    has_few_large_sizes = spec.has_default_gates and bool(spec.runs[0].rules.few_sizes)
    is_covered = {
        "counts": "exact" in kinds,
        # A faster growth would show in the counts of thousands of ranks.
        "growth": "law" in kinds or WAITING in metrics or has_few_large_sizes,
        "the start-up time": any(name.endswith(("total_s", "formation_s")) for name in metrics),
        "computation": COMPUTATION in metrics or any(name.endswith("cpu_s") for name in metrics),
        "memory": MEMORY in metrics or any("rss_bytes" in name for name in metrics),
    }
    can_profile = any(run.can_be_profiled for run in spec.runs)
    if missing := [name for name, covered in is_covered.items() if not covered]:
        text = f"No gate covers {join_words(missing, 'or')}."
        if can_profile and spec.profile != "all" and {"computation", "memory"} & set(missing):
            text += " Put `profile = true` at the top of the check file, and use --base."
        yield text
    largest = max(run.spec.nranks for run in spec.runs)
    if COMPUTATION in metrics and spec.profile != "all":
        yield (
            "The figures at the target are projected from smaller simulations. Code that runs only "
            "in larger jobs was not seen. With `profile = true`, the check runs the target."
        )
    elif COMPUTATION not in metrics and largest < spec.target and not spec.runs_target:
        text = f"No run had more than {largest:,} ranks. Larger jobs may have other problems."
        if spec.has_default_gates:
            yield f"{text} Without -np and --max-np, the check runs {spec.target:,} ranks."
        else:
            run = next(run for run in spec.runs if run.spec.nranks == largest)
            yield f"{text} To run the target, use `{run.command(spec.target)}`."
