"""Runs one real rank among each number of ranks, several times, and samples every run."""

import os
from collections import Counter
from contextlib import nullcontext
from itertools import product
from typing import NamedTuple, TypeAlias

from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.report.progress import Silent
from emucoll.harness.results.file_names import RUN_FOLDER
from emucoll.harness.results.library import Library
from emucoll.harness.results.schema import RunFailed, RunResult, RunWarning
from emucoll.harness.runtime.library.build import Build
from emucoll.harness.runtime.library.run import run
from emucoll.harness.scaling.profile.budget import Budget
from emucoll.harness.scaling.profile.library.recorder import Recorder
from emucoll.harness.scaling.profile.library.spec import run_spec
from emucoll.harness.scaling.profile.library.stacks import Stack, simplify
from emucoll.harness.scaling.profile.spec import ProfileSpec, Progress
from emucoll.harness.spec.run import Spec

_INTERVAL_S, _FULL_RATE_RANKS = 0.001, 16384
"""The CPU time between two samples. Beyond this number of ranks it grows with them, because perf
writes 16 KiB for each sample.
"""


class RankRun(NamedTuple):
    """What the real rank has done in one run."""

    library: Library
    stacks: Counter[Stack]
    """How often each stack was seen; empty without samples."""
    interval_s: float


Runs: TypeAlias = dict[int, list[RankRun]]
"""The runs of each size, from the smallest size to the largest."""


def measure(spec: ProfileSpec, build: Build, progress: Progress) -> tuple[Runs, list[RunWarning]]:
    """Return all runs, and their warnings. The last run of the largest size is kept in `spec.out`.
    Raises UsageError, HarnessError, RunFailed.
    """
    runs: Runs = {n: [] for n in sorted(spec.n)}
    recorder = Recorder() if spec.sample else None
    warnings: dict[str, RunWarning] = {}
    # Each round has all sizes, so that a busy minute of the machine does not look like growth.
    order, budget = list(product(range(spec.repeat), runs)), Budget(spec.time_limit_s)
    for index, (round_index, n) in enumerate(order):
        if round_index and n == min(runs) and budget.used_s / round_index > budget.left_s(0.9):
            break
        progress(f"round {round_index + 1} of {spec.repeat}: {n:,} ranks", index / len(order))
        is_kept = spec.out is not None and n == max(runs)  # any round may turn out to be the last
        out = os.path.join(spec.out or "", RUN_FOLDER) if is_kept else None
        result, rank_run = _run(replace(run_spec(spec, n), out=out), build, recorder)
        runs[n].append(rank_run)
        warnings |= {warning.text: warning for warning in result.warnings}
    if recorder is not None and recorder.failure is not None:
        text = f"No functions were sampled, so there are only NCCL's timers. {recorder.failure}"
        warnings[text] = RunWarning(code="not-sampled", text=text)
    return runs, list(warnings.values())


def _run(spec: Spec, build: Build, recorder: Recorder | None) -> tuple[RunResult, RankRun]:
    interval_s = _INTERVAL_S * max(1.0, spec.nranks / _FULL_RATE_RANKS)
    result = run(
        spec,
        Silent(),
        watch=lambda pids: recorder.record(pids[0], interval_s) if recorder else nullcontext(),
    )
    if not result.ok or result.library is None:
        assert result.error is not None
        result.error = replace(result.error, what=f"at {spec.nranks:,} ranks: {result.error.what}")
        raise RunFailed(result)
    if result.library.digest != build.digest:
        raise UsageError(f"--library {spec.library} changed during the profile. Start it again.")
    # The kernel, and so perf, knows a file by its real name.
    file = os.path.basename(os.path.realpath(build.library))
    stacks = simplify(recorder.stacks if recorder else {}, file)
    return result, RankRun(result.library, stacks, interval_s)
