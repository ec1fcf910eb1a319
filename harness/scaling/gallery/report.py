"""Builds the gallery's report, which has emucoll's times for each story beside the published ones,
and the list of stories.
"""

from emucoll.harness.formatting import NO_VALUE, format_duration, format_significant
from emucoll.harness.report.common import describe_saving
from emucoll.harness.report.model import (
    Block,
    Line,
    Report,
    Section,
    Statement,
    Table,
    Text,
    labelled,
)
from emucoll.harness.report.terminal import render_listing
from emucoll.harness.results.file_names import GALLERY_FILE
from emucoll.harness.scaling.gallery.schema import GalleryResult, GallerySpec, Point, StoryResult
from emucoll.harness.scaling.project.published import BASIS_LEGEND, TOLERANCE

_HOW_TO_REPLAY = "emucoll gallery NAME replays a story; NAME may be all."


def list_stories(result: GalleryResult) -> str:
    """Return the names, titles and sources of the stories as text for stdout."""
    rows = [(story.name, story.title, story.source) for story in result.stories]
    return render_listing(rows) + f"\n{_HOW_TO_REPLAY}\n"


def build_report(result: GalleryResult) -> Report:
    """Return the report, without the charts that `charts.gallery_page` adds."""
    spec = result.spec or GallerySpec()
    verdict = labelled("result", (_summarize(story) for story in result.stories if story.own))
    return Report(
        result=result,
        title="Published cases of slow initialization",
        verdict=verdict or [Statement("next", _HOW_TO_REPLAY)],
        sections=[_story_section(story, spec) for story in result.stories],
        limits=BASIS_LEGEND,
        saved=describe_saving(result, spec.out, GALLERY_FILE),
    )


def _summarize(story: StoryResult) -> str:
    """Say what the fix gains at the largest size, and how close the published figures are."""
    point = max(story.own, key=lambda point: point.n)
    before, after = format_duration(point.before_s), format_duration(point.after_s or 0.0)
    text = (
        f"At n = {point.n:,}, the case {story.name} takes {before} before the fix and {after} "
        f"after it ({story.kind})."
    )
    sizes = {point.n for point in story.own}
    compared = sum(
        figure is not None
        for published in story.published
        if published.n in sizes
        for figure in _figures(published).values()
    )
    if not compared:
        return f"{text} There is no published time to compare with."
    misses = sum(len(point.misses) for point in story.own)
    return (
        f"{text} emucoll is within a factor of {TOLERANCE} for {compared - misses} of the "
        f"{compared} published figures."
    )


def _changes_table(story: StoryResult) -> Table | None:
    """Return what each part of the fix saves, if it has several."""
    if not story.changes:
        return None
    rows = []
    for change in story.changes:
        sign = "-" if change.saves_s < 0 else ""
        saving = sign + format_duration(abs(change.saves_s))
        rows.append((change.change, saving, format_duration(change.total_s)))
    caption = f"The parts of the fix at n = {max(point.n for point in story.own):,} ({story.kind})"
    return Table(("one change after another", "saves", "leaves"), rows, caption=caption)


def _story_section(story: StoryResult, spec: GallerySpec) -> Section:
    blocks: list[Block] = [f"{story.mechanism} The source is {story.source}."]
    if story.own:  # a story that was only listed has no times of emucoll
        where = "this machine" if story.kind == "measured" else spec.cluster
        blocks += [
            story_table(story),
            _changes_table(story),
            Text(f"emucoll's times are {story.kind} on {where}. {story.replay}", "quiet"),
        ]
    if story.basis is not None:  # older results were stored without it
        blocks.append(f"The times are {story.basis}. {story.based_on}")
    return Section(story.name, story.title, [*blocks, Line("To vary it: ", command=story.command)])


def story_table(story: StoryResult) -> Table:
    """Return a row for each of emucoll's figures, beside the published one."""
    published_by_size = {point.n: _figures(point) for point in story.published}
    rows = []
    for point in story.own:
        intervals = {
            "before": (point.before_low_s, point.before_high_s),
            "after": (point.after_low_s, point.after_high_s),
            "ratio": (None, None),
        }
        for name, value in _figures(point).items():
            published = published_by_size.get(point.n, {}).get(name)
            verdict = "MISS" if name in point.misses else "ok"
            basis = story.basis or NO_VALUE
            if published is None:  # there is nothing to compare with
                verdict = NO_VALUE
                # A figure can still be "predicted", but "reconstructed" means from a published one.
                if story.basis != "predicted":
                    basis = NO_VALUE
            numbers = map(format_significant, (published, value, *intervals[name]))
            label = name if name == "ratio" else f"{name} (s)"
            rows.append((str(point.n), label, *numbers, basis, verdict))
    head = ("n", "figure", "published", "emucoll", "low\n(5%)", "high\n(95%)", "basis", "verdict")
    caption = (
        f"Times before and after the fix. MISS means that emucoll is off by more than a factor of "
        f"{TOLERANCE}."
    )
    return Table(head, rows, text_columns=2, caption=caption, is_data=True)


def _figures(point: Point) -> dict[str, float | None]:
    """Return the times before and after a story's improvement, and the speed-up."""
    ratio = point.before_s / point.after_s if point.after_s else None
    return {"before": point.before_s, "after": point.after_s, "ratio": ratio}
