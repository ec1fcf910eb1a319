"""The table from each workload to its default gates, and to what else differs in its check."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from emucoll.errors import UsageError
from emucoll.harness.formatting import as_sentence, join_words, pluralize
from emucoll.harness.results.schema import RunError, RunResult
from emucoll.harness.scaling.profile.options import DEFAULT_TARGET
from emucoll.harness.scaling.profile.size_runs import uneven_sizes
from emucoll.harness.scaling.profile.spec import DEFAULT_CLUSTER, has_own_lines
from emucoll.harness.spec.emulated import FormationWorkload, PlanWorkload
from emucoll.harness.spec.library import LibraryWorkload
from emucoll.harness.spec.library_bootstrap import BootstrapWorkload
from emucoll.harness.spec.program import ProgramWorkload
from emucoll.harness.spec.run import NO_ALLGATHER, Spec
from emucoll.harness.spec.script import ScriptWorkload
from emucoll.harness.spec.workload import Workload
from emucoll.loading import is_path

_SIMULATED = {"world": "virtual", "cluster": DEFAULT_CLUSTER}
_COUNTS = ["ranks.requests", "ranks.connections"]
_UNEVEN = {"name": "uneven sizes", "np": uneven_sizes(ranks_per_host=8)}
"""These runs are a series of their own, since their remainders would spoil a fit."""
_LAST_RANK = 4095


def _with_detail(what: str, detail: str | None) -> str:
    return what if detail is None else f"{what.rstrip('.')}: {detail}"


class WorkloadCheck(NamedTuple):
    """How one workload is checked."""

    default_check: Callable[[Mapping[str, Any]], dict[str, Any]]
    """Returns the content of a check file for the options of a check that has none."""
    profile_options: Callable[[Spec], list[str]] = lambda _: []
    """Returns the options that name the user's code for `profile`, if that has lines."""
    unchecked: Callable[[Sequence[Spec], Sequence[RunResult]], Iterable[str]] = lambda *_: ()
    """Says what the runs cannot show, given the candidate's results of the successful ones."""
    explain: Callable[[RunError], str] = lambda error: _with_detail(error.what, error.evidence)
    """Says why a run has failed."""
    preloaded: tuple[str, ...] = ()
    """Slow modules that are imported once for all runs, if reading the runs has imported them."""
    hides_computation: bool = False
    """Whether a gate on the simulated time needs a profile, to see the computation of the ranks."""
    is_built: bool = False
    """Whether each revision builds the code. It is then an error if the base cannot run it."""
    has_slow_runs: bool = False
    """Whether a run takes so long that the default sizes are few and large."""
    may_outgrow_machine: bool = False
    """Whether a deadline or a lost process on both sides is a limit of emucoll. Larger sizes
    are then skipped after a failure.
    """
    deadline: str | None = None
    """The default of `--deadline`, if that limits the whole default check instead of each run."""
    warns_of_same_files: bool = False
    """Whether a warning says that both sides have loaded equal files."""
    has_private_files: bool = False
    """Whether the runs change no real files, so that both sides can start from the same ones."""


def _for_program(given: Mapping[str, str]) -> dict[str, Any]:
    return {
        "profile": True,
        "runs": [{**given, **_SIMULATED, "np": "8..128"}, {**given, **_SIMULATED, **_UNEVEN}],
        "gates": [
            {"exact": _COUNTS, "above-base": "10%"},
            # What the store sends is what the ranks receive.
            {"law": [*_COUNTS, "ranks.bytes", "store.bytes"], "at-most": "base"},
            # A small job takes milliseconds. Whether a short wait grows, the target will show.
            {"projection": "total_s", "above-base": "10%", "slack": "100ms"},
        ],
    }


def _for_script(given: Mapping[str, object]) -> dict[str, Any]:
    # Each run costs seconds of imports, so there are too few sizes for a law. The smaller one can
    # still judge a change if the larger one does not fit. The slack lets a small script add a
    # barrier or a few groups, but nothing that it does for each rank.
    above_base = {"above-base": "10%"}
    return {
        "repeat": 8,
        "runs": [{"nranks": "300,512,4096", **given}],
        "gates": [
            {"exact": "script.collectives", **above_base, "slack": 8},
            {"exact": "script.groups", **above_base, "slack": 8},
            {
                "exact": ["script.collective_bytes", "script.gpu_bytes"],
                **above_base,
                "slack": "1MiB",
            },
            {"exact": "store.requests", **above_base, "slack": 2, "per-rank": True},
            {"exact": "storage.moved_bytes", **above_base, "slack": "1MiB", "per-rank": True},
            {"exact": "storage.calls", **above_base, "slack": 32, "per-rank": True},
            {"time": ["script.cpu_s", "total_s"], "above-base": "30%"},
            {"time": "script.peak_rss_bytes", **above_base},
        ],
    }


def _for_algorithms(given: Mapping[str, str]) -> dict[str, Any]:
    # A ring's AllGather would take most of the time, and hide what the formation does.
    workload = {"allgather": "none", **given}
    counts = ["messages", "bytes", "connections", "requests"]
    is_profiled = is_path(given.get("formation", "")) or has_own_lines(given.get("allgather"))
    # The computation and the memory of other code show only over sockets.
    needs_sockets = not is_profiled or (
        "allgather" in given and not has_own_lines(given["allgather"])
    )
    time_gate = {"time": ["ranks.cpu_s", "rss_bytes_per_rank"], "above-base": "30%"}
    runs = [
        {**workload, **_SIMULATED, "name": "simulated", "np": "16..256"},
        {**workload, **_SIMULATED, **_UNEVEN},
        {**workload, "name": "over sockets", "np": 256},
    ]
    allgather = given.get("allgather", "")
    if is_path(allgather) and not has_own_lines(allgather):  # no profile runs a schedule's target
        runs.append({**workload, **_SIMULATED, "name": "target", "np": DEFAULT_TARGET})
    return {
        "profile": is_profiled,
        "runs": runs,
        "gates": [
            {"exact": counts, "of": "simulated", "above-base": "10%"},
            {"law": counts, "of": "simulated", "at-most": "base"},
            {"projection": "total_s", "above-base": "10%"},
            *([time_gate] if needs_sockets else []),
        ],
    }


def _for_library(given: Mapping[str, str]) -> dict[str, Any]:
    if "build" not in given:
        raise UsageError("--library needs --build, since each revision has to build its own")
    counts = ["channels", "allgathers", "record_bytes", "gpu_calls", "device_bytes"]
    counts += ["chain", "root_descriptors", "warnings*"]
    bootstrap = {**given, "real": "bootstrap"}
    one = {**given, "real": "one"}
    return {
        "runs": [
            {**given, "name": "all ranks", "np": 16},
            {**one, "name": "at scale", "np": "1024..16384"},
            # All ranks of the last host need the memory of the job's size, so it is smaller.
            {**one, "name": "last rank", "np": _LAST_RANK + 1, "real-ranks": _LAST_RANK},
            {**bootstrap, "name": "bootstrap", "np": 1024},
            {**given, "name": "partial host", "np": 12, "ranks-per-host": "8,4"},
            {**bootstrap, "name": "uneven size", "np": 1000},
            {**bootstrap, "name": "root", "np": 16384, "allgather": "none"},
        ],
        "gates": [
            {
                "exact": [
                    "messages",
                    "bytes",
                    "connections",
                    *(f"library.{name}" for name in counts),
                ]
            },
            {"law": ["library.gpu_calls", "ranks.bytes"], "of": "at scale", "at-most": "base"},
            {"time": "library.cpu_s", "of": "at scale"},
            {"time": "library.peak_rss_bytes", "of": "at scale", "above-base": "2%"},
            {"time": "formation_s", "of": "root"},
            {"time": "root.cpu_s", "of": "root", "above-base": "100%"},
        ],
    }


def _program_options(spec: Spec) -> list[str]:
    return ["--program", spec.label]


def _algorithm_options(spec: Spec) -> list[str]:
    options = ["--formation", spec.formation]
    if spec.allgather is not None and has_own_lines(spec.allgather):
        return [*options, "--allgather", spec.allgather, "--record-bytes", str(spec.record_bytes)]
    return options if is_path(spec.formation) else []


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
    if not any(script.groups for script in scripts):
        yield "The script did not call init_process_group, so no communicator was tested."
    if stops := {rank.stopped_at for each in scripts for rank in each.ranks if rank.stopped_at}:
        yield f"The code from {join_words(sorted(stops))} on did not run."
    yield "The times leave out imports and GPU kernels."


def _unchecked_in_library(specs: Sequence[Spec], _: Sequence[RunResult]) -> Iterator[str]:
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
    yield f"{text} No collective ran."


_EMULATED = WorkloadCheck(_for_algorithms, _algorithm_options)
_LIBRARY = WorkloadCheck(
    _for_library,
    unchecked=_unchecked_in_library,
    # The evidence is only a log, which says less than the cause.
    explain=lambda error: _with_detail(error.what, error.cause or error.evidence),
    is_built=True,
    deadline="8min",
    may_outgrow_machine=True,
)
CHECKS: dict[type[Workload], WorkloadCheck] = {
    FormationWorkload: _EMULATED,
    PlanWorkload: _EMULATED,
    ProgramWorkload: WorkloadCheck(
        _for_program, _program_options, preloaded=("torch.distributed",), hides_computation=True
    ),
    LibraryWorkload: _LIBRARY,
    BootstrapWorkload: _LIBRARY,
    ScriptWorkload: WorkloadCheck(
        _for_script,
        unchecked=_unchecked_in_scripts,
        explain=_explain_in_sentences,
        has_slow_runs=True,
        may_outgrow_machine=True,
        warns_of_same_files=True,
        has_private_files=True,
    ),
}
