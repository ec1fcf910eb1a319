"""Names the function of a library whose time has made a gate fail.

Both revisions are profiled once, as `emucoll profile --library` does it. That happens only after
the failure, so a check that passes does not pay for it.
"""

from msgspec.structs import replace

from emucoll.harness.formatting import format_duration
from emucoll.harness.scaling.check.decide.findings import LARGE_RUNS_DONE, Findings
from emucoll.harness.scaling.check.evidence import BOTH_SIDES, Request
from emucoll.harness.scaling.check.spec import Run
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.spec.run import NO_ALLGATHER

_METRICS = ("library.cpu_s", "root.cpu_s", "formation_s")
_SIZES, _LARGEST_SIZE = "1024..16384", 16384
_MIN_SHARE_OF_RISE = 1 / 3
"""A function that explains less of a gate's rise may only have had more samples by chance."""


def name_slow_function(found: Findings) -> None:
    """Give the first failed gate on a library's time the function that explains it."""
    spec, results = found.spec, found.gates
    failed = next((r for r in results if r.verdict == "fail" and r.metric in _METRICS), None)
    if (
        failed is None
        or not found.evidence.change
        or failed.base is None
        or failed.candidate is None
    ):
        return
    run = next(
        (other for other in (*spec.runs, *spec.target_runs) if other.name == failed.of), None
    )
    if run is None or run.spec.real not in ("one", "bootstrap") or failed.nranks is None:
        return

    command = tuple(_profile_arguments(run, failed.nranks))
    found.require(Request("looking for the function", (command,), BOTH_SIDES, LARGE_RUNS_DONE))
    base, candidate = (found.profile(side, command) for side in BOTH_SIDES)
    before, after = (_seconds_by_function(profile, failed.nranks) for profile in (base, candidate))
    rises_s = {name: seconds - before.get(name, 0.0) for name, seconds in after.items()}
    if not base.figures or not rises_s:  # a profile has failed, or perf is missing
        return
    function = max(rises_s, key=rises_s.__getitem__)
    if rises_s[function] < _MIN_SHARE_OF_RISE * (failed.candidate - failed.base):
        return
    note = (
        f"According to a profile, {function} takes {format_duration(rises_s[function])} longer "
        f"with {failed.nranks:,} ranks."
    )
    results[results.index(failed)] = replace(failed, location=function, note=note)


def _profile_arguments(run: Run, nranks: int) -> list[str]:
    words = ["profile", "--library", run.spec.label, "-np", _SIZES, "--repeat", "1"]
    words += ["--target", str(max(nranks, _LARGEST_SIZE))]
    if run.spec.real == "bootstrap":
        words += ["--real", "bootstrap", "--allgather", NO_ALLGATHER]
        words += ["--roots", str(run.spec.roots or 1)]
    return words


def _seconds_by_function(profile: ProfileResult, nranks: int) -> dict[str, float]:
    """Return the time in which each function computes or sleeps, measured or projected."""
    seconds: dict[str, float] = {}
    for figure in profile.figures:
        if figure.function is not None and figure.unit == "s":
            value = figure.at(nranks) if nranks in figure.sizes else figure.at_target
            seconds[figure.function] = seconds.get(figure.function, 0.0) + (value or 0.0)
    return seconds
