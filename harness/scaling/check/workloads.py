"""The table from each workload to its default gates, and to what else differs in its check."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from emucoll.harness.formatting import as_sentence, join_words, name_some, pluralize
from emucoll.harness.results.schema import RunError, RunResult
from emucoll.harness.scaling.check import library_defaults
from emucoll.harness.scaling.check.default_gates import gates_for
from emucoll.harness.scaling.estimate.size_runs import failure_location, uneven_sizes
from emucoll.harness.scaling.profile.spec import (
    DEFAULT_CLUSTER,
    default_allgather,
    has_own_lines,
    is_profiled_by_line,
)
from emucoll.harness.spec.emulated import FormationWorkload, PlanWorkload
from emucoll.harness.spec.library import LibraryWorkload
from emucoll.harness.spec.library_bootstrap import BootstrapWorkload
from emucoll.harness.spec.program import ProgramWorkload
from emucoll.harness.spec.run import NO_ALLGATHER, Spec
from emucoll.harness.spec.script import ScriptWorkload
from emucoll.harness.spec.workload import Workload
from emucoll.harness.spec.workloads import workload_of
from emucoll.loading import is_path

_SIMULATED = {"world": "virtual", "cluster": DEFAULT_CLUSTER}
_UNEVEN = {"name": "uneven sizes", "np": uneven_sizes(ranks_per_host=8)}
"""These runs are a series of their own, since their remainders would spoil a fit."""
_SCRIPT_SIZES = (300, 512, 4096)
"""Each run costs seconds of imports, so there are too few sizes for a law. A smaller one can still
judge a change if a larger one does not fit.
"""


def _with_detail(what: str, detail: str | None) -> str:
    return what if detail is None else f"{what.rstrip('.')}: {'; '.join(detail.splitlines())}"


def _failed_line(result: RunResult) -> str | None:
    return None if result.error is None else failure_location(result.error)


class WorkloadCheck(NamedTuple):
    """How one workload is checked."""

    default_check: Callable[[Mapping[str, Any]], dict[str, Any]]
    """Returns the content of a check file for the options of a check that has none."""
    check_at_target: Callable[[Mapping[str, Any], int], dict[str, Any] | None] = lambda *_: None
    """Returns the same for the runs of a target, unless a profile makes them."""
    verified: Callable[[Sequence[Spec]], Iterable[str]] = lambda _: ()
    """Says what the candidate's finished runs have verified."""
    profile_options: Callable[[Spec], list[str]] = lambda _: []
    """Returns the options that name the user's code for `profile`, if that has lines."""
    unchecked: Callable[[Sequence[Spec], Sequence[RunResult]], Iterable[str]] = lambda *_: ()
    """Says what the runs cannot show, given the candidate's results of the successful ones."""
    explain: Callable[[RunError], str] = lambda error: _with_detail(error.what, error.evidence)
    """Says why a run has failed."""
    locate: Callable[[RunResult], str | None] = _failed_line
    """Returns the line or the function at which a run has failed."""
    runs_beside_base: Callable[[Spec], bool] = lambda _: False
    """Whether a run of the target leaves a core and memory for that of the base."""
    promises_target: bool = False
    """Whether a default check is inconclusive if neither revision can finish the target."""
    preloaded: tuple[str, ...] = ()
    """Slow modules that are imported once for all runs, if reading the runs has imported them."""
    hides_computation: bool = False
    """Whether a gate on the simulated time needs a profile, to see the computation of the ranks."""
    is_built: bool = False
    """Whether each revision builds the code. It is then an error if the base cannot run it."""
    few_sizes: tuple[int, ...] = ()
    """The default of `-np`, if a run takes so long that the sizes are few and large."""
    may_outgrow_machine: bool = False
    """Whether a deadline or a lost process on both sides is a limit of emucoll. Larger sizes
    are then skipped after a failure.
    """
    is_slow_to_fail: Callable[[Spec], bool] = lambda _: False
    """Whether larger runs of a regression take so long that counts are judged after each size."""
    may_stand_alone: Callable[[Spec], bool] = lambda _: False
    """Whether these runs are enough for a pass, if the code supports no other kind of run."""
    deadline: str | None = None
    """The default of `--deadline`, if that limits the whole default check instead of each run."""
    warns_of_same_files: bool = False
    """Whether a warning says that both sides have loaded equal files."""
    has_private_files: bool = False
    """Whether the runs change no real files, so that both sides can start from the same ones."""


def _for_program(given: Mapping[str, str]) -> dict[str, Any]:
    runs: list[dict[str, Any]] = [
        {**given, **_SIMULATED, "np": "8..128"},
        {**given, **_SIMULATED, **_UNEVEN},
    ]
    return {"profile": True, "runs": runs, "gates": gates_for("program", "small", runs)}


def _for_script(given: Mapping[str, object]) -> dict[str, Any]:
    runs = [{"nranks": list(_SCRIPT_SIZES), **given}]
    return {"repeat": 8, "runs": runs, "gates": gates_for("script", "small", runs)}


def _script_at_target(given: Mapping[str, object], target: int) -> dict[str, Any]:
    runs = [{**given, "np": target}]
    return {"runs": runs, "gates": gates_for("script", "target", runs)}


def _is_profiled(given: Mapping[str, str]) -> bool:
    return is_path(given.get("formation", "")) or has_own_lines(given.get("allgather"))


def _has_unprofiled_part(given: Mapping[str, str]) -> bool:
    """Return whether a schedule or only built-in algorithms are checked."""
    has_schedule = "allgather" in given and not has_own_lines(given["allgather"])
    return has_schedule or not _is_profiled(given)


def _for_algorithms(given: Mapping[str, str]) -> dict[str, Any]:
    workload = {"allgather": default_allgather(given.get("formation")), **given}
    runs: list[dict[str, Any]] = [
        {**workload, **_SIMULATED, "name": "simulated", "np": "16..256"},
        {**workload, **_SIMULATED, **_UNEVEN},
        {**workload, "name": "over sockets", "np": 256},
    ]
    gates = gates_for("algorithm", "small", runs)
    if not _has_unprofiled_part(given):
        gates = [gate for gate in gates if "time" not in gate]
    return {"profile": _is_profiled(given), "runs": runs, "gates": gates}


def _algorithms_at_target(given: Mapping[str, str], target: int) -> dict[str, Any] | None:
    if not _has_unprofiled_part(given):
        return None
    run = {"allgather": "none", **given, **_SIMULATED, "name": "simulated", "np": target}
    return {"runs": [run], "gates": gates_for("algorithm", "target", [run])}


def _program_options(spec: Spec) -> list[str]:
    return ["--program", spec.label]


def _algorithm_options(spec: Spec) -> list[str]:
    options = ["--formation", spec.formation]
    if spec.allgather is not None and is_profiled_by_line(spec.formation, spec.allgather):
        return [*options, "--allgather", spec.allgather, "--record-bytes", str(spec.record_bytes)]
    return options if is_path(spec.formation) else []


def _explain_without_log(error: RunError) -> str:
    """The end of a library's log is too long for a verdict. `emucoll run` shows it."""
    is_log = "\n" in (error.evidence or "")
    return _with_detail(error.what, error.cause or (None if is_log else error.evidence))


def _explain_in_sentences(error: RunError) -> str:
    return " ".join(as_sentence(part) for part in (error.what, error.evidence, error.cause) if part)


def _unchecked_in_scripts(specs: Sequence[Spec], results: Sequence[RunResult]) -> Iterator[str]:
    """Yield a sentence for each thing that these runs of the candidate's scripts cannot show."""
    scripts = [result.script for result in results if result.script is not None]
    if not scripts:
        return
    if any(spec.real is None for spec in specs):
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
    locks = (lock for script in scripts for lock in script.locks)
    if brief := {lock.full_location for lock in locks if not (lock.is_local or lock.seconds)}:
        yield (
            f"The ranks take turns under a lock on shared storage at {name_some(sorted(brief))}. "
            "A turn is too short to be measured, so the times leave their wait out."
        )
    if starts := {row.location for script in scripts for row in script.processes or ()}:
        yield (
            f"The programs that are started at {name_some(sorted(starts))} were counted, but what "
            "they do with files and servers was not seen."
        )
    if not any(script.groups for script in scripts):
        yield "The script did not call init_process_group, so no communicator was tested."
    if stops := {rank.stopped_at for script in scripts for rank in script.ranks if rank.stopped_at}:
        yield f"The code from {join_words(sorted(stops))} on did not run."
    yield "The times leave out imports and GPU kernels."


def _verified_in_algorithms(specs: Sequence[Spec]) -> Iterator[str]:
    yield "Each rank was connected to its two neighbours in one ring."
    gathering = [spec for spec in specs if spec.allgather != NO_ALLGATHER]
    if any(spec.steps is not None for spec in gathering):
        yield "The steps of the AllGather that ran delivered the right blocks."
    elif gathering:
        yield "Each rank received the blocks of all ranks."


def _verified_in_program(_: Sequence[Spec]) -> Iterator[str]:
    yield "Every rank returned without an error, a timeout or a hang."


def _verified_in_script(specs: Sequence[Spec]) -> Iterator[str]:
    ranks = "The chosen ranks" if specs[0].real_ranks else "The first, the last and other ranks"
    end = "to its end" if specs[0].until is None else f"until {specs[0].until}"
    yield f"{ranks} ran the script {end} without an error, and their collectives matched."


_EMULATED = WorkloadCheck(
    _for_algorithms,
    _algorithms_at_target,
    _verified_in_algorithms,
    _algorithm_options,
    promises_target=True,
)
_LIBRARY = WorkloadCheck(
    library_defaults.small_check,
    library_defaults.check_at_target,
    library_defaults.verified,
    unchecked=library_defaults.unchecked,
    explain=_explain_without_log,
    locate=lambda result: None if result.error is None else result.error.function,
    runs_beside_base=lambda spec: spec.real_ranks == (0,),  # one process has the job's size
    is_slow_to_fail=lambda spec: spec.real == "bootstrap",
    may_stand_alone=lambda spec: spec.real == "bootstrap",
    is_built=True,
    deadline="15min",
    may_outgrow_machine=True,
)
CHECKS: dict[type[Workload], WorkloadCheck] = {
    FormationWorkload: _EMULATED,
    PlanWorkload: _EMULATED,
    ProgramWorkload: WorkloadCheck(
        _for_program,
        verified=_verified_in_program,
        profile_options=_program_options,
        promises_target=True,
        preloaded=("torch.distributed",),
        hides_computation=True,
    ),
    LibraryWorkload: _LIBRARY,
    BootstrapWorkload: _LIBRARY,
    ScriptWorkload: WorkloadCheck(
        _for_script,
        _script_at_target,
        _verified_in_script,
        unchecked=_unchecked_in_scripts,
        explain=_explain_in_sentences,
        few_sizes=_SCRIPT_SIZES,
        may_outgrow_machine=True,
        is_slow_to_fail=lambda _: True,
        warns_of_same_files=True,
        has_private_files=True,
    ),
}


def rules_of(spec: Spec) -> WorkloadCheck:
    """Return how the workload of a run is checked."""
    return CHECKS[type(workload_of(spec))]
