"""Formats the gallery as text: the list of stories, or each replay beside what was published."""

from emucoll.harness.formatting import NO_VALUE, format_significant
from emucoll.harness.report.common import saved_line
from emucoll.harness.report.model import Line, Part, Table
from emucoll.harness.report.terminal import render_listing, render_text
from emucoll.harness.results.storage import GALLERY_FILE
from emucoll.harness.scaling.gallery.schema import GalleryResult, Point, StoryResult
from emucoll.harness.scaling.project.published import BASIS_LEGEND, TOLERANCE

MISS_TEXT = f"MISS: more than a factor of {TOLERANCE} from the published figure."


def render_gallery(result: GalleryResult) -> str:
    """Return the replayed stories as text for stdout; without a name, the list of all stories."""
    spec = result.spec
    if spec is None or spec.name is None:
        rows = [(story.name, story.title, story.source) for story in result.stories]
        hint = "emucoll gallery NAME replays a story; NAME may be all."
        return render_listing(rows) + f"\n{hint}\n"
    parts: list[Part] = []
    for story in result.stories:
        where = "this machine" if story.kind == "measured" else spec.cluster
        parts += [
            [f"{story.title} ({story.source})", story.mechanism],
            story_table(story),
            [f"Own figures are {story.kind}, on {where}. {story.replay}", describe_basis(story)],
            Line("To vary it: ", command=story.command),
        ]
    saved = saved_line(result, spec.out, picture=GALLERY_FILE)
    return render_text(*parts, [MISS_TEXT, BASIS_LEGEND, saved])


def describe_basis(story: StoryResult) -> str:
    """State whether a story's figures are predicted or reconstructed, and from what. The text is
    empty for a result that was stored without this.
    """
    return "" if story.basis is None else f"{story.basis.capitalize()}: {story.based_on}"


def story_table(story: StoryResult) -> Table:
    """Return the table of a story's figures, for text and page."""
    head, *rows = story_rows(story)
    return Table(head, rows, text_columns=2, is_data=True)


def story_rows(story: StoryResult) -> list[tuple[str, ...]]:
    """Return the headings, then a row for each of emucoll's figures beside the published one."""
    published_by_size = {point.n: _figures(point) for point in story.published}
    rows: list[tuple[str, ...]] = [("n", "figure", "published", "own", "5 %", "95 %", "basis", "")]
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
    return rows


def _figures(point: Point) -> dict[str, float | None]:
    """Return the times before and after a story's improvement, and the speed-up."""
    ratio = point.before_s / point.after_s if point.after_s else None
    return {"before": point.before_s, "after": point.after_s, "ratio": ratio}
