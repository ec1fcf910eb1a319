"""Makes the profile of a real library, and saves it."""

import os

from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.saving import lock_directory, try_save
from emucoll.harness.results.storage import check_file_writable
from emucoll.harness.runtime.library.build import prepare
from emucoll.harness.runtime.library.limits import require_room
from emucoll.harness.runtime.preflight.machine import read_machine
from emucoll.harness.scaling.profile.library.findings import analyse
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
from emucoll.harness.scaling.profile.samples import RoleSamples, Samples, save_samples
from emucoll.harness.scaling.profile.saving import keep_result
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec, Progress
from emucoll.harness.spec.plan_file import write_plan_file


def profile_library(spec: ProfileSpec, progress: Progress, result: ProfileResult) -> None:
    """Fill `result` with the profile of `spec.library`. After a failed run it has that run's error,
    and no figure. Raises UsageError, HarnessError, RunFailed.
    """
    check_library_profile(spec)
    require_room(run_spec(spec, max(spec.n)), read_machine(), max(spec.n), "this machine")
    if spec.save_plan is not None:
        _check_plan_file(spec.save_plan, spec.label)
    # A file that is no usable NCCL is rejected here, before an earlier result is removed.
    build = prepare(spec.label, lambda doing: progress(doing, 0.0))
    with lock_directory(spec.out), keep_result(result, spec.out):
        result.environment = environment = read_environment("asyncio")
        runs, result.warnings = measure(spec, build, progress)
        result.spec = spec = replace(spec, repeat=len(runs[max(runs)]))  # the budget may end them
        analyse(result, runs, spec)
        if (out := spec.out) is not None and is_sampled(runs):
            try_save(result, lambda: save_samples(_samples(runs), out))
        if (file := spec.save_plan) is not None:
            gpus, cpu_model = gpus_per_host(spec), environment.cpu_model
            try_save(result, lambda: write_plan_file(library_plan(runs, gpus, cpu_model), file))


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
