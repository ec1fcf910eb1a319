"""Statistical studies: each estimates a rate or a figure of the manual from many seeded samples.

    python -m benchmarks.studies [--samples N] [NAME…]

A study stores each sample in build/studies, and resumes there if it is started again on the same
code. Unless a study compares times, the tests run its first samples.
"""

import argparse
import hashlib
import multiprocessing
import os
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ProcessPoolExecutor
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

import pytest

from benchmarks import scale_studies, time_left
from benchmarks.many_workers import cpu_per_worker_among_1000
from benchmarks.resume import STUDIES, collect
from benchmarks.scale_studies import HOPS, LARGEST_JOBS
from emucoll.formation import FORMATIONS
from emucoll.harness.diagnosis.lab.schema import LabSpec
from emucoll.harness.diagnosis.lab.score import run_lab
from emucoll.harness.scaling.gallery.stories import STORIES
from emucoll.harness.scaling.profile.schema import Finding
from tests import growing
from tests.agreement import test_ft_time
from tests.agreement.advice import check_advice
from tests.cli import test_gallery
from tests.cli.command import Commands
from tests.interop import (
    test_growth_laws,
    test_library_check,
    test_library_profile,
    test_real_lab,
    test_real_nccl_lab,
    test_recovery,
    test_torchft_views,
)
from tests.interop.fetch import TORCHFT, fetch_extrap, fetch_torch, fetch_torchft
from tests.planted import barriers, designs, ordinary, own_state, slow_changes
from tests.planted.draws import drawn
from tests.real_nccl import debian_nccl
from tests.scale import (
    test_check,
    test_ends,
    test_ft,
    test_planted,
    test_random_bottlenecks,
    test_scale,
)
from tests.scale.test_advice_at_scale import JOBS as ADVISED_JOBS
from tests.scale.test_planted import PLANTED_CASES, RELEASES
from tests.unit.programs import test_direct_connection
from tests.unit.scaling.profile import test_large_jobs
from tests.unit.scaling.profile.small_profiles import small_profile
from tests.unit.sharing.test_generated import SEEDS, assert_sharing_is_invisible

Figures = Mapping[str, float]
"""The values of one sample, by name. The mean of a truth value is a rate."""
_FAILED = "an assertion failed"


class Study(NamedTuple):
    """The samples of a study, how to measure one, and the range of each mean that is acceptable."""

    samples: Iterable[object]
    measure: Callable[[str, Path], Figures | None]
    """Gets the name of a sample and an empty directory. An AssertionError fails the study."""
    bounds: Mapping[str, tuple[float, float]] = {}


def _bottleneck(find: Callable[[int], Finding | None], seed: str, _: Path) -> Figures:
    planted = drawn(int(seed))
    is_right = test_random_bottlenecks.is_right(planted, find(int(seed)))
    return {"right": is_right} if planted.bottlenecks else {"false alarm": not is_right}


def _growth(seed: str, _: Path) -> Figures:
    """Compare the fitter with Extra-P, and score it on each family with each amount of noise."""
    figures = test_growth_laws.compare_with_extra_p(fetch_extrap(), int(seed))
    for noise in growing.NOISES:
        rates = growing.score(growing.our_answer, int(seed), noise, times=3)
        for (family, score), rate in rates.items():
            overall = f"{noise}, {score}"
            figures[overall] = figures.get(overall, 0.0) + rate / len(growing.FAMILIES)
            if score in ("growth", "value", "range"):
                figures[f"{overall}: {family}"] = rate
    return figures


def _design(seed: str, folder: Path) -> Figures:
    made = designs.design(int(seed))
    truth = designs.run_in_full(made, folder)
    began_s = designs.children_cpu_s()
    grade = designs.grade(made, truth, designs.profile(made, folder, budget_s=truth.cpu_s / 2))
    return {
        "right": grade.has_line and grade.has_total,
        "right line": grade.has_line,
        "truth / nearest end of the range": grade.miss,
        "confidently wrong": grade.is_confidently_wrong,
        "CPU seconds of the profile": designs.children_cpu_s() - began_s,
    }


def _grades(outcomes: Iterable[tuple[str, str]]) -> Figures:
    """Turn the outcome of each view of a job's files into a truth value for two of the grades."""
    return {
        f"{view} {grade}": got == grade for view, got in outcomes for grade in ("right", "wrong")
    }


def _scripted_jobs(seed: str, _: Path) -> Figures:
    trials = run_lab(LabSpec(seed=int(seed), seeds=1)).trials
    return _grades((trial.set, trial.outcome) for trial in trials)


def _torchrun_jobs(seed: str, folder: Path) -> Figures:
    run = partial(test_real_lab.run_lab, seed=int(seed), env={"PYTHONPATH": str(fetch_torch())})
    outcomes = run("torchrun", folder=folder / "failing")
    if int(seed) <= 20:
        outcomes["healthy"] = run("torchrun-healthy", folder=folder / "healthy")["all"]
    return _grades(outcomes.items())


def _nccl_jobs(seed: str, folder: Path) -> Figures:
    spec = LabSpec(sets=("nccl-healthy",), seed=int(seed), seeds=1, library=str(debian_nccl("sid")))
    assert {trial.outcome for trial in run_lab(spec).trials} == {"right"}
    trials = test_real_nccl_lab.diagnose_failing_job(int(seed), folder / "job")
    return _grades((trial.view, trial.outcome) for trial in trials)


def _advice(job: str, _: Path) -> Figures:
    return {"largest error": check_advice(f"-np 4096 {ADVISED_JOBS[job]}", job)}


def _harmless_change(sample: str, folder: Path) -> None:
    test_check.assert_passes(test_check.clone_into(folder), sample.rpartition(" ")[0])


def _unchanged_library(_: str, folder: Path) -> None:
    user = test_library_check.User(test_library_check.make_repository(folder / "nccl"))
    test_library_check.assert_unchanged_library_passes(user)


@cache
def _whole_run_s(world: str, nranks: int) -> float:
    with tempfile.TemporaryDirectory() as folder:
        return test_ends.whole_run_s(world, nranks, Path(folder))


def _interrupt(sample: str, folder: Path) -> Figures:
    world, nranks, seed = sample.split()
    with test_ends.busy_machine():
        whole_s = _whole_run_s(world, int(nranks))
        took_s = test_ends.assert_ends_soon(world, int(nranks), whole_s, int(seed), folder)
    return {f"seconds to end, {world} {nranks}": took_s}


def _hop_delay(sample: str, _: Path) -> Figures:
    allgather, nranks = sample.split()
    return {sample: scale_studies.time_over_delays(allgather, int(nranks), hop_s=0.005, enough=1.1)}


_QUADRATIC_CODE = {
    "hidden_loop": {"program": "tests.planted.causes:hidden_loop", "max_size": 4096},
    "loop_in_chain": {"program": "tests.planted.causes:loop_in_chain", "max_size": 16_384},
    "work_in_c": {"program": "tests.planted.causes:work_in_c", "max_size": 1024},
    "all_pairs": {"allgather": "tests.planted.slow_allgathers:plans_all_pairs", "max_size": 4096},
    "busy_polling": {
        "formation": "tests.planted.bottlenecks:BusyPolling",
        "allgather": "none",
        "max_size": 4096,
    },
}


def _measured_growth(sample: str, folder: Path) -> Figures:
    name, _repeat = sample.split()
    if name == "cubic_library":
        return {"right": test_library_profile.verdict_on_cubic_loop(folder).law == "n³"}
    small_profile.cache_clear()
    verdict = small_profile(**_QUADRATIC_CODE[name]).verdict
    return {"right": verdict is not None and verdict.law == "n²"}


def _torchft_exponent(release: str, metric: str, folder: Path, *options: object) -> float:
    arguments = "ft", "torchft", fetch_torchft(release), *options, "--json"
    with Commands(folder).start(*arguments) as running:
        ended = running.end(500)
    assert ended.exit_code == 0, ended.error
    [law] = [law for law in ended.document["laws"] if law["metric"] == metric]
    return law["last_exponent"]


def _lighthouse_growth(_: str, folder: Path) -> Figures:
    sizes = "--replicas", "100,300,1000", "--ranks-per-replica", 1, "--managers", "none"
    exponent = _torchft_exponent(TORCHFT[0], "lighthouse_cpu_s", folder, *sizes, "--rounds", 3)
    return {"exponent": exponent}


def _manager_growth(name: str, folder: Path) -> Figures:
    stable, nightly = TORCHFT
    release = nightly if name == "nightly" else stable
    sizes = "--replicas", 12, "--ranks-per-replica", "512,2048", "--rounds", 1
    return {f"exponent, {name}": _torchft_exponent(release, "manager_cpu_s", folder, *sizes)}


def _timed_copy(*_: object) -> Figures:
    planted = test_large_jobs.PLANTED
    program = (
        f"import time; from {planted} import append_records; began_s = time.thread_time(); "
        "append_records(b'', range(3072)); print(time.thread_time() - began_s)"
    )
    alone_s = float(subprocess.check_output([sys.executable, "-c", program]))
    found = test_large_jobs.slowest_computation(3072, allgather=f"{planted}:bruck")
    return {"right": test_large_jobs.is_within(3, found.at_target, alone_s)}


def _direct_connection(first_seed: str, _: Path) -> None:
    with pytest.MonkeyPatch.context() as patch:
        test_direct_connection.compare(range(int(first_seed), int(first_seed) + 50), patch)


def _torchft_views(sample: str, _: Path) -> None:
    release, first_seed = sample.split()
    test_torchft_views.assert_random_scripts_agree(str(fetch_torchft(release)), int(first_seed))


def _nvrx_search(version: str, folder: Path) -> None:
    environment = test_recovery.nvrx_environment(folder, is_fixed=version == "fixed")
    job = "--program", "examples.nvrx_job:main", "-np", 4
    search = "ft", "fuzz", "--faults", "pause", "--back", "5s", "--seeds", 0, "--budget", "20min"
    document = test_recovery.document_of(Commands(folder), environment, *search, *job)
    calls = {call for violation in document["violations"] for call in violation["calls"]}
    racy = {"ft_rendezvous_barrier.py:665", "ft_rendezvous_barrier.py:2313"}
    assert (document["ok"], calls) == ((True, set()) if version == "fixed" else (False, racy))


def _simulation_cost(options: str, _: Path) -> Figures:
    return {options: scale_studies.cost_among_many("--formation", *options.split())}


_SIMULATED_FORMATIONS = [*FORMATIONS, "nccl-multiroot --roots 48"]
"""With a root for every 128 ranks, the cost depends on the processor's cache. With 48, not."""
_DELAYED_ALLGATHERS = [f"{name} {nranks}" for name in HOPS for nranks in (8, 32, 128)]
_ACCURATE = {"right": (0.95, 1.0), "false alarm": (0.0, 0.05)}
ALL_STUDIES = {
    "planted-bottlenecks": Study(
        PLANTED_CASES,
        lambda name, folder: test_planted.assert_is_named_first(PLANTED_CASES[name], folder),
    ),
    "published-bottlenecks": Study(
        RELEASES,
        lambda name, folder: test_planted.assert_has_published_bottleneck(RELEASES[name], folder),
    ),
    "bottlenecks-simulated": Study(
        range(200), partial(_bottleneck, test_random_bottlenecks.simulated_verdict), _ACCURATE
    ),
    "designs": Study(
        range(2000, 2040), _design, {"right": (0.9, 1.0), "confidently wrong": (0.0, 0.0)}
    ),
    "bottlenecks-sockets": Study(
        range(40), partial(_bottleneck, test_random_bottlenecks.measured_verdict), _ACCURATE
    ),
    "growth": Study(range(1, 6), _growth, {"no noise, misleading": (0.0, 0.0)}),
    "measured-growth": Study(
        [f"{name} {repeat}" for repeat in range(5) for name in (*_QUADRATIC_CODE, "cubic_library")],
        _measured_growth,
        {"right": (1.0, 1.0)},
    ),
    "lighthouse-growth": Study(range(3), _lighthouse_growth, {"exponent": (1.5, 2.5)}),
    "manager-growth": Study(
        ["stable", "nightly"],
        _manager_growth,
        {"exponent, stable": (0.5, 1.5), "exponent, nightly": (1.5, 2.5)},
    ),
    "timed-copy": Study(range(5), _timed_copy, {"right": (1.0, 1.0)}),
    "direct-connection": Study(range(0, 450, 50), _direct_connection),
    "advice": Study(ADVISED_JOBS, _advice),
    "time-left": Study(time_left.JOBS, lambda job, _: time_left.estimated_over_true(job)),
    "harmless-changes": Study(
        [f"{name} {repeat}" for repeat in range(10) for name in test_check.HARMLESS],
        _harmless_change,
    ),
    "slow-changes": Study(
        range(1000, 1040),
        slow_changes.measure,
        {"false pass": (0.0, 0.0), "harmless fails": (0.0, 0.05)},
    ),
    "one-estimate": Study(range(20), ordinary.agreement, {"within 5 %": (1.0, 1.0)}),
    "same-code": Study(
        range(20), ordinary.same_code, {"fails": (0.0, 0.0), "same exit code": (1.0, 1.0)}
    ),
    "barriers": Study(
        range(1000, 1040),
        barriers.measure,
        {"broken fails": (0.95, 1.0), "harmless fails": (0.0, 0.0)},
    ),
    "own-state": Study(range(40), own_state.has_same_calls, {"same calls": (1.0, 1.0)}),
    "shared-results": Study(
        range(0, 2000, len(SEEDS)),
        lambda first, folder: assert_sharing_is_invisible(
            range(int(first), int(first) + len(SEEDS)), folder
        ),
    ),
    "unchanged-library": Study(range(20), _unchanged_library),
    "diagnose-scripted": Study(
        range(1, 201),
        _scripted_jobs,
        {"whole right": (0.95, 1.0), "damaged wrong": (0.0, 0.02), "healthy right": (1.0, 1.0)},
    ),
    "diagnose-torchrun": Study(
        range(1, 41),
        _torchrun_jobs,
        {"stderr right": (0.85, 1.0), "all right": (0.95, 1.0), "healthy right": (1.0, 1.0)}
        | dict.fromkeys(("stderr wrong", "all wrong"), (0.0, 0.0)),
    ),
    "diagnose-nccl": Study(range(1, 22), _nccl_jobs),
    "ft-invariants": Study(
        range(0, 10_000, 500), lambda first, _: test_ft.assert_invariants_hold(int(first), 500)
    ),
    "ft-accounting": Study(
        range(0, 2000, test_ft_time.SEEDS_PER_SAMPLE),
        lambda first, _: test_ft_time.assert_times_add_up(int(first)),
    ),
    "torchft-views": Study(
        [
            f"{release} {first_seed}"
            for first_seed in range(0, 100, test_torchft_views.AT_A_TIME)
            for release in TORCHFT
        ],
        _torchft_views,
    ),
    "nvrx-search": Study(("released", "fixed"), _nvrx_search),
    "interrupts": Study(
        [
            f"{world} {nranks} {seed}"
            for nranks, moments in ((test_ends.SMALL, 20), (test_ends.FULL, 5))
            for world in test_ends.WORLDS
            for seed in range(moments)
        ],
        _interrupt,
    ),
    "gallery": Study(STORIES, test_gallery.assert_story_runs),
    "largest-jobs": Study(LARGEST_JOBS, lambda name, folder: LARGEST_JOBS[name](folder)),
    "formation-spread": Study(
        FORMATIONS,
        lambda name, _: {name: scale_studies.formation_spread(name)},
        dict.fromkeys(FORMATIONS, (1.0, 1.5)),
    ),
    "simulation-cost": Study(
        _SIMULATED_FORMATIONS, _simulation_cost, dict.fromkeys(_SIMULATED_FORMATIONS, (0.0, 1.3))
    ),
    "quadratic-loops": Study(
        test_scale.LOOPS,
        lambda loop, _: {loop: scale_studies.charge_after_doubling(loop)},
        dict.fromkeys(test_scale.LOOPS, (3.4, 4.6)),
    ),
    "many-workers": Study(
        range(5), lambda *_: {"ratio": cpu_per_worker_among_1000()}, {"ratio": (0.0, 1.2)}
    ),
    "hop-delay": Study(
        _DELAYED_ALLGATHERS, _hop_delay, dict.fromkeys(_DELAYED_ALLGATHERS, (1.0, 1.1))
    ),
}


def _revision() -> str:
    """Return a name for the commit and its uncommitted changes, so that no study mixes two."""
    commit = subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], text=True).strip()
    changes = subprocess.check_output(["git", "diff", "HEAD", "--", ".", ":!*.md"])
    return f"{commit}-{hashlib.sha256(changes).hexdigest()[:8]}" if changes else commit


def _measure(name: str, sample: str) -> Figures:
    with tempfile.TemporaryDirectory() as folder:
        try:
            return {_FAILED: False, **(ALL_STUDIES[name].measure(sample, Path(folder)) or {})}
        except AssertionError as error:
            print(f"The sample {sample} has failed: {error}", file=sys.stderr)
            return {_FAILED: True}


def run_study(name: str, file: Path, limit: int | None) -> bool:
    """Measure the first `limit` samples, and print their figures. Return whether they pass."""
    study = ALL_STUDIES[name]
    names = [str(sample) for sample in study.samples][:limit]
    # emucoll handles Ctrl-C itself, and returns a partial result. It therefore runs in another
    # process, so that Ctrl-C ends this one before such a result is stored.
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        samples = collect(file, names, lambda sample: pool.submit(_measure, name, sample).result())
    values = defaultdict(list)
    for figures in samples.values():
        for figure, value in figures.items():
            values[figure].append(value)
    print(f"  {'figure':<36}{'samples':>8}{'mean':>9}{'lowest':>9}{'highest':>9}")
    is_in_bounds = True
    for figure, each in values.items():
        mean = statistics.fmean(each)
        low, high = {_FAILED: (0.0, 0.0), **study.bounds}.get(figure, (mean, mean))
        remark = "" if low <= mean <= high else f"  expected {low:g} to {high:g}"
        print(f"  {figure:<36}{len(each):>8}{mean:>9.3f}{min(each):>9.3f}{max(each):>9.3f}{remark}")
        is_in_bounds &= not remark
    if failed := [sample for sample, figures in samples.items() if figures[_FAILED]]:
        print(f"  These samples failed: {', '.join(failed)}")
    return is_in_bounds


def main() -> None:
    """Run the studies that the command line names, or all. Exit with 1 if one is out of bounds."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.studies",
        epilog="\n  ".join(["studies:", *ALL_STUDIES]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="the studies to run [all]")
    parser.add_argument("--samples", type=int, metavar="N", help="only the first N of each study")
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in ALL_STUDIES]:
        parser.error(f"there is no study {unknown[0]!r}: expected {', '.join(ALL_STUDIES)}")
    if options.samples is not None and options.samples < 1:
        parser.error(f"--samples is {options.samples}: expected at least 1")
    os.chdir(Path(__file__).resolve().parents[1])
    os.environ["EMUCOLL_HISTORY"] = "off"
    revision, results = _revision(), []
    for name in options.names or ALL_STUDIES:
        print(name)
        file = STUDIES / revision / f"{name}.json"
        results.append(run_study(name, file, options.samples))
    sys.exit(not all(results))


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        print("Interrupted. The same command resumes the study.", file=sys.stderr)
        sys.exit(130)
