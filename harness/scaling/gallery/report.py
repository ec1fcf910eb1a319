"""Renders the gallery as text: the list of stories, or each replay beside what was published."""

from emucoll.harness.results.storage import GALLERY_FILE, RESULT_FILE
from emucoll.harness.runtime.report import align, join_blocks, saved_picture_lines, wrap_comment
from emucoll.harness.scaling.gallery.schema import GalleryResult, Point, ToldStory
from emucoll.harness.scaling.project.published import BASIS_LEGEND, TOLERANCE

MISS_TEXT = f"MISS: more than a factor of {TOLERANCE} from the published figure."


def render_gallery(result: GalleryResult) -> str:
    """Return the text for stdout."""
    spec = result.spec
    if spec is None or spec.name is None:
        rows = [(each.name, each.title, each.source) for each in result.stories]
        hint = "emucoll gallery NAME replays a story; NAME may be all."
        return "\n".join([*align(rows, left=3, indent=""), "", hint, ""])
    blocks = []
    for story in result.stories:
        where = "this machine" if story.kind == "measured" else spec.cluster
        table = align(rows_of(story), left=2)
        blocks += [
            wrap_comment(f"{story.title} ({story.source})") + wrap_comment(story.mechanism),
            [table[0], *(f" {line[1:]}" for line in table[1:])],
            wrap_comment(f"Own figures are {story.kind}, on {where}. {story.replay}")
            + wrap_comment(basis_text(story)),
            [f"# To vary it: {story.command}"],
        ]
    saved = saved_picture_lines(result, spec.out, RESULT_FILE, GALLERY_FILE)
    return join_blocks([*blocks, [f"# {MISS_TEXT}", *wrap_comment(BASIS_LEGEND), *saved]])


def basis_text(story: ToldStory) -> str:
    """Say whether a story's figures are predicted or reconstructed, and from what. The text is
    empty for a result that was stored without this.
    """
    return "" if story.basis is None else f"{story.basis.capitalize()}: {story.based_on}"


def rows_of(story: ToldStory) -> list[tuple[str, ...]]:
    """Return a story's table, its head first."""
    published = {each.n: _figures(each) for each in story.published}
    rows: list[tuple[str, ...]] = [("n", "figure", "published", "own", "5 %", "95 %", "basis", "")]
    for point in story.own:
        intervals = {
            "before": (point.before_low_s, point.before_high_s),
            "after": (point.after_low_s, point.after_high_s),
            "ratio": (None, None),
        }
        for name, own in _figures(point).items():
            theirs = published.get(point.n, {}).get(name)
            verdict = "-" if theirs is None else "MISS" if name in point.misses else "ok"
            numbers = map(_number, (theirs, own, *intervals[name]))
            # Only a figure that was published can have been reconstructed.
            basis = story.basis if theirs is not None or story.basis == "predicted" else None
            label = name if name == "ratio" else f"{name} (s)"
            rows.append((str(point.n), label, *numbers, basis or "-", verdict))
    return rows


def _figures(point: Point) -> dict[str, float | None]:
    ratio = point.before_s / point.after_s if point.after_s else None
    return {"before": point.before_s, "after": point.after_s, "ratio": ratio}


def _number(value: float | None) -> str:
    return "-" if value is None else f"{value:.0f}" if value >= 100 else f"{value:.3g}"
