"""The scoreboard: every real time that we know beside its projection, which is computed anew.

The figures come from `profiles/published/real-jobs.toml`, from the gallery's stories, and from the
comparison with Meta's times in `published.py`.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from importlib.resources import files
from statistics import median
from typing import Literal, TypeAlias

import msgspec

from emucoll.harness.results.phases import NCCL_INIT_PHASES
from emucoll.harness.runtime.simulation.cluster import local_work_seconds
from emucoll.harness.scaling.estimate.projection.simulators import simulate
from emucoll.harness.scaling.gallery import store_patterns
from emucoll.harness.scaling.gallery.schema import GallerySpec
from emucoll.harness.scaling.gallery.stories import STORIES
from emucoll.harness.scaling.project.published import (
    PREDICTED_BOOTSTRAP,
    RECONSTRUCTED_AFTER_BOOTSTRAP,
    RECONSTRUCTED_FROM,
    TIMING_LINE_GUESS,
    TOLERANCE,
    published_values,
)
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.scaling.project.tasks import make_task
from emucoll.harness.scaling.validate.published import CLUSTER
from emucoll.harness.scaling.validate_schema import (
    Basis,
    PublishedPhase,
    PublishedRow,
    ScoredFigure,
    ScoredJob,
    ScoreSummary,
    Verdict,
)
from emucoll.harness.spec.layouts import parse_grouping
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.units import parse_time

LARGE_JOBS, STORY_GROUP = "large jobs", "gallery"
"""The groups of the figures that do not come from the file."""
_STORE_PATTERNS = {
    "set-wait-get": store_patterns.set_wait_get,
    "multi-get": store_patterns.get_batch,
    "gloo-mesh": store_patterns.mesh_key_by_key,
}
_PHASE_ORDER = {name: index for index, name in enumerate(("total", *NCCL_INIT_PHASES))}
Bound: TypeAlias = Literal["below", "above"]
_BOUND_BY_SIGN: dict[str, Bound] = {"<": "below", ">": "above"}


class RealJob(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A table `[[jobs]]` of the file, whose first lines explain the keys."""

    name: str
    group: str
    source: str
    n: int
    real: dict[str, str]
    guess: str
    plan: str | None = None
    loops: tuple[str, ...] = ()
    pattern: str | None = None
    cluster: str = "h100-roce-16k"
    ranks_per_host: int | None = None
    groups: str | None = None
    resolution: str | None = None
    predicted: str | None = None
    reconstructed: str | None = None


class RealStory(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A table `[[stories]]` of the file."""

    name: str
    bounds: dict[str, Bound] = {}


class RealFigures(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of the file."""

    jobs: list[RealJob]
    stories: list[RealStory]


def read_real_figures() -> RealFigures:
    """Return the real figures that come with emucoll."""
    file = files("emucoll.profiles").joinpath("published", "real-jobs.toml")
    return msgspec.toml.decode(file.read_bytes(), type=RealFigures)


def score_all(
    totals: Sequence[PublishedRow],
    phases: Sequence[PublishedPhase],
    progress: Callable[[str], None],
) -> list[ScoredJob]:
    """Return all real figures beside the model's. `totals` and `phases` are Meta's, which are
    projected already. `progress` receives the name of each job that is begun.
    """
    scored = [*map(_score_total, totals), _score_timing_line(phases)]
    figures = read_real_figures()
    for job in figures.jobs:
        progress(job.name)
        scored.append(score_job(job))
    for story in figures.stories:
        progress(story.name)
        scored += score_story(story)
    return scored


def score_job(job: RealJob) -> ScoredJob:
    """Project a real job, and return each of its figures beside the model's."""
    projected_s = _project(job)
    resolution_s = None if job.resolution is None else parse_time(job.resolution)
    figures = []
    for phase, text in job.real.items():
        real_s, bound = parse_time(text.lstrip("<>")), _BOUND_BY_SIGN.get(text[0])
        if real_s == 0 and resolution_s:  # the log has rounded it to 0.00
            real_s, bound = resolution_s / 2, "below"
        basis = _basis(job, phase)
        figures.append(score(phase, real_s, projected_s.get(phase), basis, bound, resolution_s))
    return ScoredJob(
        name=job.name,
        group=job.group,
        source=job.source,
        n=job.n,
        plan=job.plan,
        cluster=job.cluster,
        ranks_per_host=job.ranks_per_host,
        guess=job.guess,
        resolution_s=resolution_s,
        figures=figures,
    )


def score_story(real: RealStory) -> Iterator[ScoredJob]:
    """Replay a story of the gallery, and yield a job for each published size."""
    story = STORIES[real.name]
    info, spec = story.info, GallerySpec(n=story.default_sizes, draws=0)
    assert info.basis is not None and info.based_on is not None
    basis = info.basis, info.based_on
    replays = zip(info.published, story.before(spec), story.after(spec), strict=True)
    for point, before, after in replays:
        times = {"before": (point.before_s, before), "after": (point.after_s, after)}
        yield ScoredJob(
            name=info.name,
            group=STORY_GROUP,
            source=info.source,
            n=point.n,
            plan=None,
            cluster=spec.cluster,
            ranks_per_host=None,
            guess=info.replay,
            figures=[
                score(phase, real_s, timing.seconds, basis, real.bounds.get(phase))
                for phase, (real_s, timing) in times.items()
                if real_s is not None
            ],
        )


def score(
    phase: str,
    real_s: float,
    projected_s: float | None,
    basis: tuple[Basis, str],
    bound: Bound | None = None,
    resolution_s: float | None = None,
) -> ScoredFigure:
    """Judge one projection. It is a miss if it is too far from every time that the real figure may
    stand for, given its `bound` or its resolution.
    """
    rounding_s = 0.0 if bound else (resolution_s or 0.0) / 2
    shortest_s = 0.0 if bound == "below" else real_s - rounding_s
    longest_s = math.inf if bound == "above" else real_s + rounding_s
    verdict: Verdict = "unresolved" if bound else "ok"
    if projected_s is None:
        verdict = "left-out"
    elif not shortest_s / TOLERANCE <= projected_s <= longest_s * TOLERANCE:
        verdict = "miss"
    return ScoredFigure(
        phase=phase,
        real_s=real_s,
        bound=bound,
        projected_s=projected_s,
        ratio=None if projected_s is None or bound else projected_s / real_s,
        verdict=verdict,
        basis=basis[0],
        based_on=basis[1],
    )


def summarize(jobs: Sequence[ScoredJob]) -> list[ScoreSummary]:
    """Return the median ratio and the misses of each phase in each group of jobs."""
    by_group: dict[str, dict[str, list[ScoredFigure]]] = {}
    for job in jobs:
        for figure in job.figures:
            by_group.setdefault(job.group, {}).setdefault(figure.phase, []).append(figure)
    summaries = []
    for group, by_phase in by_group.items():
        for phase in sorted(by_phase, key=lambda name: _PHASE_ORDER.get(name, len(_PHASE_ORDER))):
            figures = by_phase[phase]
            ratios = [figure.ratio for figure in figures if figure.ratio is not None]
            projected = [figure for figure in figures if figure.verdict != "left-out"]
            summaries.append(
                ScoreSummary(
                    group=group,
                    phase=phase,
                    figures=len(figures),
                    predicted=sum(figure.basis == "predicted" for figure in projected),
                    misses=sum(figure.verdict == "miss" for figure in figures),
                    left_out=len(figures) - len(projected),
                    median=median(ratios) if ratios else None,
                    lowest=min(ratios, default=None),
                    highest=max(ratios, default=None),
                )
            )
    return summaries


def _project(job: RealJob) -> dict[str, float]:
    """Return the model's seconds for a job, by phase. A phase that it leaves out is absent."""
    cluster = find_cluster(job.cluster, job.n)
    if job.pattern is not None:
        return dict.fromkeys(job.real, _STORE_PATTERNS[job.pattern](job.n, cluster.costs()))
    assert job.plan is not None
    spec = ProjectSpec(
        plan=(job.plan,),
        n=(job.n,),
        cluster=job.cluster,
        ranks_per_host=job.ranks_per_host,
        groups=() if job.groups is None else parse_grouping(job.groups),
    )
    task = make_task(job.plan, job.n, spec, cluster)
    if job.loops:  # they depend on no other rank, so nothing has to be simulated
        loops_s = local_work_seconds(resolve(task.spec), task.setting)
        return dict.fromkeys(job.real, sum(loops_s[loop] for loop in job.loops))
    times = simulate(task)
    return times.phases | {"total": times.total_s}


def _basis(job: RealJob, phase: str) -> tuple[Basis, str]:
    """Return whether a figure was known when the inputs of its projection were chosen, and how."""
    if job.reconstructed is not None:
        return "reconstructed", job.reconstructed
    if job.predicted is not None:
        return "predicted", job.predicted
    if phase == "bootstrap":
        return "predicted", PREDICTED_BOOTSTRAP
    return "reconstructed", RECONSTRUCTED_AFTER_BOOTSTRAP


def _score_total(row: PublishedRow) -> ScoredJob:
    """Return one of Meta's totals beside what `project` says, which has no fitted constant."""
    projected_s = row.projected_s - row.knob_value_s
    basis = RECONSTRUCTED_FROM[row.system]
    return ScoredJob(
        name=f"meta-{row.system}",
        group=LARGE_JOBS,
        source=published_values()[f"{row.system}.{row.n}"].why,
        n=row.n,
        plan=row.plan,
        cluster=CLUSTER,
        ranks_per_host=find_cluster(CLUSTER, row.n).gpus_per_host,
        guess="The release is a guess. No constant for GPU work is added here.",
        figures=[score("total", row.published_s, projected_s, ("reconstructed", basis))],
    )


def _score_timing_line(phases: Sequence[PublishedPhase]) -> ScoredJob:
    first = phases[0]
    return ScoredJob(
        name="nccl-1791",
        group=LARGE_JOBS,
        source=first.source,
        n=first.n,
        plan=first.plan,
        cluster=CLUSTER,
        ranks_per_host=find_cluster(CLUSTER, first.n).gpus_per_host,
        guess=TIMING_LINE_GUESS,
        figures=[
            score(row.phase, row.published_s, row.projected_s, (row.basis, row.based_on))
            for row in phases
        ],
    )
