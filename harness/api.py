"""emucoll from Python: the commands as functions that return their results.

    from emucoll.api import run, spec

    result = run(spec(np=1024, formation="tcpstore", allgather="ring", steps=8))
    print(result.formation.seconds, result.work.store.requests)

Options have the names of the command line's, with underscores for dashes, and values are written as
on the command line (`hop_delay="5ms"`). A mistake that the caller can correct raises UsageError,
with the same message as on the command line. A run that fails returns a result whose `ok` is False
and whose `error` says why. Where an event loop is running already, as in a notebook, use
`await asyncio.to_thread(run, spec)`.
"""

import asyncio
import functools
import inspect
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import msgspec

from emucoll.code_cache import describe_ignored_files
from emucoll.collectives.schedule import Schedule
from emucoll.errors import HarnessError, OverLimit, Undecided, UsageError
from emucoll.formation.base import Formation
from emucoll.harness.report.progress import Callback
from emucoll.harness.resilience.ft.schema import FuzzResult
from emucoll.harness.results.failures import failure_from_exception
from emucoll.harness.results.schema import RunFailed, RunResult
from emucoll.harness.runtime.object_names import name_objects, search_path_inherited
from emucoll.harness.runtime.private_files.forked_call import call_in_fork
from emucoll.harness.runtime.processes import file_protection
from emucoll.harness.scaling.check.defaults import OPTIONS as CHECK_OPTIONS
from emucoll.harness.scaling.check.defaults import check_subject, default_check, with_target
from emucoll.harness.scaling.check.loader import baseline_path, load_baseline, read_check
from emucoll.harness.scaling.check.schema import CheckResult
from emucoll.harness.scaling.check.spec import CheckSpec
from emucoll.harness.scaling.compare.schema import CompareResult
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.project.schema import ProjectResult
from emucoll.harness.scaling.sweep.inputs import remember_imported_modules
from emucoll.harness.scaling.sweep.schema import Law, SweepResult
from emucoll.harness.spec import launch
from emucoll.harness.spec.options.grids import expand_options
from emucoll.harness.spec.run import Spec
from emucoll.imports.copies import present_turn
from emucoll.loading import look_in_working_folder

if TYPE_CHECKING:
    from emucoll.harness.scaling.compare.operands import Runs

__all__ = [
    "CheckResult",
    "CheckSpec",
    "CompareResult",
    "FuzzResult",
    "HarnessError",
    "Law",
    "ProfileResult",
    "Progress",
    "ProjectResult",
    "RunResult",
    "Spec",
    "SweepResult",
    "Undecided",
    "UsageError",
    "check",
    "compare",
    "fuzz",
    "law",
    "profile",
    "project",
    "run",
    "spec",
    "specs",
    "sweep",
]

Function = Callable[..., object]
Code = Function | Schedule | Formation
Option = (
    str
    | Path
    | int
    | float
    | bool
    | Code
    | Sequence[str | Path | float | Code]
    | Mapping[str, object]
)
Operand = str | Path | RunResult | SweepResult
Progress = Callable[[str, float, str], None]
"""The type of the argument `progress`. It is a function that emucoll calls at most twice a second.
It receives the name of the stage, the completed share from 0 to 1, and a description.
"""
_CODE_ARGUMENTS = ("program", "invariant", "formation", "allgather", "plan", "file")


def _reject_running_loop(name: str) -> None:
    """Raise UsageError if an event loop is running in this thread: the function `name` starts a
    loop of its own, and loops cannot be nested.
    """
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return
    raise UsageError(
        f"{name}() cannot be called while an event loop is running, as in a notebook. Use "
        f"`await asyncio.to_thread({name}, …)` instead."
    )


def _warn_of_untrusted_code_cache() -> None:
    """Warn the caller of an API function if cached compiled code is not trusted."""
    if (message := describe_ignored_files()) is not None:
        # Level 3 is the user's code: above this function, and above the API function.
        warnings.warn(message, RuntimeWarning, stacklevel=3)


def _names_code(name: str, value: object) -> bool:
    """Return whether an argument may lead to code of the user's, other than a script."""
    if isinstance(value, Spec):
        value = msgspec.structs.asdict(value)
    if isinstance(value, dict):
        return any(_names_code(key, item) for key, item in value.items())
    if isinstance(value, list | tuple):
        return any(_names_code(name, item) for item in value)
    if name not in _CODE_ARGUMENTS or value is None:
        return False
    return not isinstance(value, str) or ":" in value or value.endswith(".toml")


def _may_run_users_code[**P, T](starts_loop: bool) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Return a decorator that makes a call in a fork if the call has code of the user's."""

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @functools.wraps(function)
        def call(*arguments: P.args, **keywords: P.kwargs) -> T:
            if present_turn() is not None and function.__name__ != "specs":
                raise UsageError(
                    "each rank imports your module, and would then start its runs again. Put them "
                    'under `if __name__ == "__main__":`'
                )
            if starts_loop:
                _reject_running_loop(function.__name__)
            if function.__name__ != "specs":
                _warn_of_untrusted_code_cache()
            bound = inspect.signature(function).bind(*arguments, **keywords)
            if file_protection.protection is not None or not _names_code("", bound.arguments):
                return function(*arguments, **keywords)

            def call_with(progress: Progress) -> T:
                if bound.arguments.get("progress") is not None:
                    bound.arguments["progress"] = progress
                return function(*bound.args, **bound.kwargs)

            look_in_working_folder()
            if function.__name__ == "sweep":
                remember_imported_modules()
            wanted = _choose_protection(function.__name__, bound.arguments)
            try:
                return call_in_fork(call_with, bound.arguments.get("progress"), wanted)
            except OverLimit as error:  # the fork had to end within a call of C code
                if function.__name__ != "run":
                    raise
                return cast(T, failure_from_exception(error, bound.arguments["spec"]))

        return call

    return decorate


def _choose_protection(name: str, arguments: dict[str, Any]) -> file_protection.Protection:
    is_run = name == "run"
    has_no_workers = name in ("specs", "fuzz") or (is_run and arguments["spec"].world == "virtual")
    return file_protection.Protection(
        keeps_changes=is_run and not arguments["spec"].private_files,
        avoids_user_namespace=not has_no_workers,
    )


@_may_run_users_code(starts_loop=False)
def specs(**options: Option) -> list[Spec]:
    """Return a spec for every combination of the options. You can give several values for `np`,
    `plan`, `formation`, `allgather`, `record_bytes`, `library`, `program` and `script`.
    `script_args` is a list of arguments, or one string that is split as by a shell. `param` has
    keywords for your own code, as in `{"radix": 4}`, or `{"radix": [2, 4, 8]}` for a sweep.

    Here and in all other functions, `program`, `allgather` and `formation` take either a name of
    the form `module:name`, or the object itself, which must be at the top level of a module.

        grid = specs(np=[64, 128], allgather=["ring", "bruck"], steps=2)
        assert len(grid) == 4
    """
    return expand_options(name_objects(options))


def spec(out: str | Path | None = None, **options: Option) -> Spec:
    """Return a spec, which is the description of one run. If you give `out`, the run saves its
    results in that directory. Raises UsageError if the options describe several runs.

        delayed = spec(np=64, plan="nccl-2.27.7", hop_delay="5ms", out="out/delayed")
        assert delayed.hop_delay_s == 0.005
    """
    combinations = specs(**options)
    if len(combinations) != 1:
        raise UsageError(
            f"these options describe {len(combinations)} runs, but spec() returns only one. Use "
            "specs() instead, whose list you can pass to sweep()."
        )
    return msgspec.structs.replace(combinations[0], out=None if out is None else str(out))


@_may_run_users_code(starts_loop=True)
def run(spec: Spec, progress: Progress | None = None) -> RunResult:
    """Run one spec, as `emucoll run` does, and return its result. Raises UsageError if the run is
    impossible on this machine, and HarnessError if emucoll's own processes cannot start.

        result = run(spec(np=64, world="virtual", cluster="ethernet-64"))
        print(result.total_s if result.ok else result.error.what)
    """
    from emucoll.harness.runtime.run import run as run_spec

    return run_spec(spec, Callback(progress))


@_may_run_users_code(starts_loop=True)
def sweep(
    specs: Sequence[Spec],
    out: str | Path,
    repeat: int = 1,
    resume: bool = False,
    seed: int = 1,
    progress: Progress | None = None,
    *,
    target: int | None = None,
    cluster: str | None = None,
    project: bool | None = None,
    budget_s: float | None = None,
) -> SweepResult:
    """Run each of `specs` `repeat` times, as `emucoll sweep` does, and save every run in the
    directory `out`. With `resume`, runs that are already stored there are skipped. `seed` decides
    the order of the runs. `target`, `cluster`, `project` and `budget_s` are the command's options
    for the result's `ranking`. Raises RunFailed if the sweep was interrupted.

        result = sweep(specs(np="4..64", steps=1), out="out/sizes", repeat=2)
        for growth in result.laws:
            print(growth.metric, growth.law)
    """
    from emucoll.harness.scaling.sweep.run import sweep as run_sweep
    from emucoll.harness.scaling.sweep.spec import SweepSpec

    sweep_spec = SweepSpec(
        runs=tuple(specs),
        repeat=repeat,
        seed=seed,
        out=str(out),
        target=target,
        cluster=cluster,
        project=project,
        budget_s=budget_s,
    )
    reporter = Callback(progress)

    def show_progress(detail: str, share: float, _time_left_s: float | None) -> None:
        reporter.step("sweep", share, detail, time_left_s=None)

    return run_sweep(sweep_spec, resume, show_progress)


def law(metric: str, results: Sequence[RunResult]) -> Law:
    """Return how a metric, such as `store.requests`, grows with the number of ranks. `results`
    must cover five sizes or more. Raises UsageError if the runs do not report the metric.

        results = [run(size) for size in specs(np="4..64", formation="nccl-root", steps=1)]
        assert law("root.connections", results).law == "n"
    """
    from emucoll.harness.scaling.sweep.run import fit_growth_of_runs

    return fit_growth_of_runs(metric, results)


@_may_run_users_code(starts_loop=True)
def profile(
    np: Option | None = None,
    target: int | str | None = None,
    out: str | Path | None = None,
    progress: Progress | None = None,
    **options: Option | Path,
) -> ProfileResult:
    """Find what will dominate at `target` ranks from runs of the sizes `np`, as `emucoll profile`
    does. If a run fails, the result contains its error.

        result = profile(np="16..256", target=1024, formation="tcpstore", repeat=1, sample=False)
        print(result.verdict.text)

    With `program="mine:main"` the verdict's `location` is the `file:line` of the code to blame.
    So it is with `script="train.py"` and `script_args=[…]`, and `user_location` is then your own
    line that led there. The verdict is None, and `ok` is true, if nothing in the script grows.
    With `library="libnccl_static.a"` the verdict's `function` is a C++ function of that NCCL, and
    the result's `prediction` is a rank's CPU at the target.
    """
    from emucoll.harness.scaling.profile.options import parse_profile_spec
    from emucoll.harness.scaling.profile.run import profile as run_profile

    profile_spec = parse_profile_spec({"np": np, "target": target, **name_objects(options)})
    profile_spec = msgspec.structs.replace(profile_spec, out=None if out is None else str(out))
    reporter, result = Callback(progress), ProfileResult(ok=False)

    def show_progress(detail: str, share: float) -> None:
        reporter.step("profile", share, detail, time_left_s=None)

    with suppress(RunFailed):  # the result has its error
        run_profile(profile_spec, show_progress, result)
    return result


@_may_run_users_code(starts_loop=True)
def project(
    np: Option | None = None,
    cluster: str | Path | None = None,
    out: str | Path | None = None,
    progress: Progress | None = None,
    **options: Option,
) -> ProjectResult:
    """Predict how long initialization takes with `np` ranks on `cluster`, as `emucoll project`
    does. If you give `out`, the result and an HTML report are saved in that directory.

        result = project(np=[16, 32], cluster="ethernet-64", plan="nccl-2.27.7", draws=0)
        for plan in result.plans:
            print(plan.name, plan.n, plan.total_s)

    The result is `ok` even if the job would fail to start. Its `fails` lists the sizes at which
    that happens. Raises UsageError if an option is missing or wrong, Undecided if a plan cannot be
    projected, and HarnessError if a simulation fails.

    With `script` and `script_args`, your torchrun script replaces `plan` and `groups`. If it
    fails, the `result` of the exception RunFailed has its error.
    """
    from emucoll.harness.cli.output import try_save_with_chart
    from emucoll.harness.results.file_names import PROJECTION_FILE
    from emucoll.harness.results.saving import lock_directory
    from emucoll.harness.scaling.project.options import parse_project_spec
    from emucoll.harness.scaling.project.projection import project as run_projection

    project_spec = parse_project_spec({"np": np, "cluster": cluster, **name_objects(options)})
    project_spec = msgspec.structs.replace(project_spec, out=None if out is None else str(out))
    reporter = Callback(progress)

    def show_progress(detail: str, share: float) -> None:
        reporter.step("project", share, detail, time_left_s=None)

    with lock_directory(project_spec.out):
        result = run_projection(project_spec, show_progress, script_progress=reporter)
        try_save_with_chart(result, project_spec.out, PROJECTION_FILE)
    return result


@_may_run_users_code(starts_loop=False)
def fuzz(
    program: Function | str, np: int, progress: Progress | None = None, **options: Option
) -> FuzzResult:
    """Search for crashes, restarts and pauses that your program does not survive, as `emucoll ft
    fuzz --program` does. `program` and `invariant` are functions at the top level of a module, or
    names of the form `module:function`.

        result = fuzz("examples.election:elect", np=3, invariant="examples.election:agree", seeds=0)
        for violation in result.violations:
            print(violation.what, violation.command)

    If the result is not `ok` but has no violations, the search was incomplete. If the program
    cannot be searched, for example because it fails without any fault, `search` is None as well.
    Raises UsageError if an option is wrong.
    """
    from emucoll.harness.resilience.ft.program_search import options as declared
    from emucoll.harness.resilience.ft.program_search.search import search
    from emucoll.harness.spec.options.keywords import parse_keywords

    groups = {"Options": [*declared.PROGRAM_OPTIONS, *declared.SEED_OPTIONS]}
    values = parse_keywords(groups, name_objects({"program": program, "np": np, **options}))
    try:
        result, _exit_code = search(declared.make_search_spec(values), Callback(progress))
    except RunFailed as failure:
        return FuzzResult(ok=False, error=failure.result.error)
    return result


def compare(base: Operand, candidate: Operand, force: bool = False) -> CompareResult:
    """Compare two runs or two sweeps, as `emucoll compare` does. Each operand is a result or the
    path where one was saved. `force` compares times even between two machines. Raises UsageError.

        ring, bruck = (run(spec(np=16, allgather=name)) for name in ("ring", "bruck"))
        for row in compare(ring, bruck).rows:
            print(row.metric, row.ratio, row.verdict)
    """
    from emucoll.harness.scaling.compare.operands import Pair
    from emucoll.harness.scaling.compare.runs import compare_runs

    return compare_runs(Pair(_load_runs(base), _load_runs(candidate)), force)


def _load_runs(operand: Operand) -> Runs:
    """Return the runs that an operand of `compare` stands for. Raises UsageError if its path holds
    neither a run nor a sweep.
    """
    from emucoll.harness.scaling.compare.operands import Runs, load_runs

    if isinstance(operand, RunResult):
        return Runs("a run", [operand], is_sweep=False)
    if isinstance(operand, SweepResult):
        return Runs("a sweep", operand.points, is_sweep=True)
    runs = load_runs(str(operand))
    if runs is None:
        raise UsageError(f"{str(operand)!r} contains neither a run nor a sweep")
    return runs


@_may_run_users_code(starts_loop=False)
def check(
    file: str | Path | CheckSpec | None = None,
    base: str | None = None,
    force: bool = False,
    progress: Progress | None = None,
    exact_base: bool = False,
    **options: Option,
) -> CheckResult:
    """Run a check file, as `emucoll check` does. The result's `verdict` is `pass`, `fail` or
    `inconclusive`. `base` is the git revision to compare with. Without `base`, the check compares
    with the stored baseline, and skips measured times unless you set `force`. To use several hosts,
    pass `launcher` and its related options. In place of a file, you can name a workload, such as
    `script="train.py"` with `script_args`, `until`, `real_ranks` and `np`. It gets the default
    gates, and needs `base`. You can also give `target`, `budget`, `max_np` and `start_skew`.
    Unless you set `exact_base`, a branch that is behind is compared with its merge base.

        result = check("checks/mine.toml", base="main")
        failed = [gate.name for gate in result.gates if gate.verdict == "fail"]
    """
    from emucoll.harness.scaling.check.checkouts.worktrees import importing_from_working_tree
    from emucoll.harness.scaling.check.explain.verdict import was_interrupted
    from emucoll.harness.scaling.check.run import check as run_check

    keys = {"np": "nranks", **{option.key: option.key for option in CHECK_OPTIONS}}
    named = name_objects(options)
    workload = {keys[name]: value for name, value in named.items() if name in keys}
    hosts = {name: value for name, value in options.items() if name not in keys}
    if unknown := sorted(hosts.keys() - set(launch.OPTIONS)):
        raise UsageError(f"unknown option {unknown[0]!r}: expected {', '.join(launch.OPTIONS)}")
    check_subject(file is not None, workload, has_revision=base is not None)
    with importing_from_working_tree():
        if file is None:
            check_spec = default_check(workload)
        else:
            check_spec = file if isinstance(file, CheckSpec) else read_check(str(file))
            check_spec = with_target(check_spec, workload)
    # A spec of one rank is made only to parse the options about hosts.
    check_spec = check_spec.on_hosts(specs(np=1, **hosts)[0].launch)
    baseline = load_baseline(check_spec, baseline_path(check_spec.file)) if base is None else None
    reporter = Callback(progress)

    def show_progress(detail: str, share: float) -> None:
        reporter.step("check", share, detail, time_left_s=None)

    # The runs are new processes, which must find the module of an object as this one has.
    with search_path_inherited() if named != options else nullcontext():
        result = run_check(check_spec, base, baseline, force, show_progress, exact_base)
    if was_interrupted(result):
        raise KeyboardInterrupt
    return result
