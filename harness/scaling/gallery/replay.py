"""Replays stories, and compares their times with the published ones."""

from collections.abc import Callable

from msgspec.structs import replace

from emucoll.errors import PreflightRefused, UsageError
from emucoll.harness.formatting import format_size
from emucoll.harness.results.environment import read_environment
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.scaling.gallery.scenarios import Timing
from emucoll.harness.scaling.gallery.schema import (
    GalleryResult,
    GallerySpec,
    Point,
    ReplayedChange,
    ReplayedPoint,
    StoryResult,
)
from emucoll.harness.scaling.gallery.stories import STORIES, Story
from emucoll.harness.scaling.project.published import is_miss
from emucoll.harness.scaling.project.spec import check_sampling
from emucoll.harness.spec.profiles.clusters import check_simulated_ranks, find_cluster
from emucoll.harness.spec.suggestions import unknown_name_error
from emucoll.machine import Machine, free_memory, read_machine

ALL = "all"


def gallery(
    spec: GallerySpec, progress: Callable[[str, float], None] = lambda *_: None
) -> GalleryResult:
    """Replay the published stories that `spec` names, or list all if it names none. Raises
    UsageError.
    """
    if spec.name is None:
        if spec.n:
            raise UsageError("-np needs the name of a case, as in `emucoll gallery gloo -np 1024`")
        return GalleryResult(spec=spec, ok=True, stories=[story.info for story in STORIES.values()])
    name = spec.name.strip().lower().replace("_", "-")
    if name not in (ALL, *STORIES):
        raise unknown_name_error("case", spec.name, (ALL, *STORIES))
    check_sampling(spec.n, spec.draws, spec.seed, min_ranks=2)
    stories = list(STORIES.values()) if name == ALL else [STORIES[name]]
    # Check all stories before the first is replayed. Those that need the largest multiple of ranks
    # come first, so that an error names the strictest requirement.
    for story in sorted(stories, key=lambda story: -story.size_multiple):
        sizes, multiple = spec.n or story.default_sizes, story.size_multiple
        if any(n % multiple for n in sizes):
            raise UsageError(
                f"-np must be a multiple of {multiple} for the process groups of {story.info.name}"
            )
        if story.info.kind != "measured":  # it is simulated, so the cluster has to be large enough
            find_cluster(spec.cluster, max(sizes))
            check_simulated_ranks(max(sizes))
        check_memory(story, max(sizes), read_machine())
    results = [_replay(story, spec, progress) for story in stories]
    return GalleryResult(
        kind=results[0].kind,
        spec=spec,
        environment=read_environment(LOOP),
        seed=spec.seed,
        ok=True,
        stories=results,
    )


def check_memory(story: Story, n: int, machine: Machine) -> None:
    """Raise PreflightRefused if the machine lacks the memory to replay a story with `n` ranks."""
    free = free_memory(machine)
    if free is not None and (need := n * story.bytes_per_rank) > free:
        raise PreflightRefused(
            f"reproducing {story.info.name} with {n:,} ranks needs about {format_size(need)} of "
            f"memory, but this machine has only {format_size(free)} free. Use -np with at most "
            f"{free // story.bytes_per_rank} ranks."
        )


def _replay(story: Story, spec: GallerySpec, progress: Callable[[str, float], None]) -> StoryResult:
    """Replay a published speed-up (a story) before and after its change, and return its description
    with emucoll's own times added.
    """
    spec = replace(spec, n=spec.n or story.default_sizes)
    progress(story.info.name, 0.0)
    times_before = list(story.before(spec))  # a generator, which has to finish before 50 % is shown
    progress(story.info.name, 0.5)
    published = {point.n: point for point in story.info.published}
    points = [
        compare_with_published(n, before, after, published.get(n))
        for n, before, after in zip(spec.n, times_before, story.after(spec), strict=True)
    ]
    largest = max(points, key=lambda point: point.n)
    return replace(story.info, own=points, changes=_replay_changes(story, spec, largest))


def _replay_changes(story: Story, spec: GallerySpec, point: Point) -> list[ReplayedChange]:
    """Apply the parts of a story's fix one after another, at the size of `point`."""
    changes = []
    previous_s = point.before_s
    for text, replay in story.changes:
        total_s = next(replay(replace(spec, n=(point.n,), draws=0))).seconds
        changes.append(ReplayedChange(change=text, total_s=total_s, saves_s=previous_s - total_s))
        previous_s = total_s
    return changes


def compare_with_published(
    n: int, before: Timing, after: Timing, published: Point | None
) -> ReplayedPoint:
    """Return emucoll's times at `n` ranks before and after a story's change. `misses` lists which
    of these times, and of their ratio, are far from the `published` ones.
    """
    factors = {}  # each of emucoll's figures divided by the published one
    if published is not None:
        factors["before"] = before.seconds / published.before_s
        if published.after_s is not None:
            factors["after"] = after.seconds / published.after_s
            factors["ratio"] = factors["before"] / factors["after"] if after.seconds else 0.0
    return ReplayedPoint(
        n,
        before.seconds,
        after.seconds,
        before_low_s=before.low_s,
        before_high_s=before.high_s,
        after_low_s=after.low_s,
        after_high_s=after.high_s,
        misses=[name for name, factor in factors.items() if is_miss(factor)],
    )
