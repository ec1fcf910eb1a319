"""Says what a check has not checked, so that a pass is not taken for more than it is."""

from collections.abc import Iterator, Sequence

from emucoll.harness.formatting import join_words, pluralize
from emucoll.harness.results.script import ScriptResult
from emucoll.harness.scaling.check.at_target import COMPUTATION, MEMORY, WAITING
from emucoll.harness.scaling.check.schema import GateResult
from emucoll.harness.scaling.check.spec import CheckSpec
from emucoll.harness.spec.run import NO_ALLGATHER, Spec


def describe_unchecked(spec: CheckSpec, gates: Sequence[GateResult]) -> Iterator[str]:
    """Yield a sentence for each thing that none of the judged `gates` can have seen."""
    judged = [gate for gate in gates if gate.nranks is not None]  # emucoll's own have no size
    metrics, kinds = {gate.metric for gate in judged}, {gate.kind for gate in judged}
    is_default_for_script = spec.has_default_gates and spec.runs[0].spec.script is not None
    is_covered = {
        "counts": "exact" in kinds,
        # A faster growth would show in the counts of thousands of ranks.
        "growth": "law" in kinds or WAITING in metrics or is_default_for_script,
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
    if COMPUTATION in metrics:
        yield (
            "The figures at the target are projected from smaller simulations. Code that runs only "
            "in larger jobs was not seen."
        )
    else:
        text = f"No run had more than {largest:,} ranks. Larger jobs may have other problems."
        yield f"{text} To check them, use -np." if is_default_for_script else text
    if libraries := [run.spec for run in spec.runs if run.spec.library is not None]:
        yield _describe_library_runs(libraries)


def describe_scripts(scripts: Sequence[ScriptResult], spec: CheckSpec) -> Iterator[str]:
    """Yield a sentence for each thing that these runs of the candidate's scripts cannot show."""
    if not scripts:
        return
    if any(run.spec.script and run.spec.real is None for run in spec.runs):
        most = pluralize(max(len(script.real_ranks) for script in scripts), "rank")
        yield (
            f"At most {most} really ran the script. A rank that behaves unlike them was not seen. "
            "To run a certain rank, use --real-ranks."
        )
    calls = (call for script in scripts for call in script.calls)
    if guessed := list(dict.fromkeys(call.location for call in calls if call.answer == "guessed")):
        more = f" and {pluralize(len(guessed) - 1, 'other line')}" if len(guessed) > 1 else ""
        yield (
            f"The answers at {guessed[0]}{more} were guessed, so a real job may do other work "
            "after them."
        )
    if not any(script.groups for script in scripts):
        yield "The script did not call init_process_group, so no communicator was tested."
    if stops := {rank.stopped_at for each in scripts for rank in each.ranks if rank.stopped_at}:
        yield f"The code from {join_words(sorted(stops))} on did not run."
    yield "The times leave out imports and GPU kernels."


def _describe_library_runs(specs: Sequence[Spec]) -> str:
    """Say with how many real ranks each part of a library has run."""
    together = [spec for spec in specs if spec.real != "one"]
    parts = {
        "the root and the formation of the ring": together,
        "the bootstrap's AllGathers": [spec for spec in together if spec.allgather != NO_ALLGATHER],
        "the rest of the initialization": [spec for spec in together if spec.real == "all"],
    }
    sizes = (
        f"{max((spec.nranks for spec in runs), default=0):,} for {part}"
        for part, runs in parts.items()
    )
    text = f"The most real ranks that ran together were {join_words(list(sizes))}."
    if len(together) < len(specs):
        text += " In the other runs of the library, only one rank was real, and its root was not."
    return f"{text} No collective ran."
