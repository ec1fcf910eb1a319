"""A profile's flame graph can be zoomed and searched, on its page and as a file of its own."""

from pathlib import Path

import pytest

from emucoll.harness.cli.html_report.build import write_report
from emucoll.harness.results.codec import to_json
from tests import browser
from tests.unit.scaling.profile.small_profiles import small_profile

pytestmark = [
    pytest.mark.full,
    pytest.mark.skipif(browser.CHROMIUM is None, reason="Chromium is not installed"),
]
BAR = "document.querySelector('.flame g[data-name=sleep]')"
WIDTH = f"+{BAR}.querySelector('rect').getAttribute('width')"
SEARCH = """(() => {
    const field = document.querySelector('.flame input');
    field.value = 'REGISTER';
    field.dispatchEvent(new Event('input'));
    return document.querySelector('.flame .matched').textContent;
})()"""


@pytest.mark.parametrize("file", ["report.html", "target.svg"])
def test_click_zooms_and_search_adds_up(tmp_path: Path, file: str) -> None:
    result = small_profile(program="examples.slow_startup:main")
    (tmp_path / "result.json").write_bytes(to_json(result))
    write_report(str(tmp_path))
    stacks = result.stacks_at_target
    registering_s = sum(each.seconds for each in stacks if "register" in " ".join(each.frames))
    with browser.browser(tmp_path) as page:
        page.open(tmp_path / file)
        whole_px = page.evaluate("+document.querySelector('.flame').dataset.width")
        assert page.evaluate(WIDTH) < whole_px - 10
        page.evaluate(f"{BAR}.dispatchEvent(new Event('click'))")
        assert page.evaluate(WIDTH) == pytest.approx(whole_px)
        percent = float(page.evaluate(SEARCH).partition("%")[0])
        assert percent == pytest.approx(100 * registering_s / result.total_at_target_s, abs=0.2)
        assert (page.errors, page.requests) == ([], [])


@pytest.mark.parametrize("file", ["report.html", "target.svg"])
def test_the_graph_is_as_wide_as_the_window(tmp_path: Path, file: str) -> None:
    result = small_profile(program="examples.slow_startup:main")
    (tmp_path / "result.json").write_bytes(to_json(result))
    write_report(str(tmp_path))
    top_bar = "document.querySelector('.flame g rect').getBoundingClientRect()"
    title = "document.querySelector('.flame .title').getBoundingClientRect()"
    with browser.browser(tmp_path) as page:
        page.open(tmp_path / file)
        heights = set()
        for window_px in (1900, 480):
            page.resize(window_px, 900)
            page.until(f"{top_bar}.width > {window_px - 80} && {top_bar}.right <= {window_px}")
            assert page.evaluate(f"{title}.right <= {top_bar}.right")
            heights.add(page.evaluate(f"Math.round({top_bar}.height)"))
        assert len(heights) == 1, "the labels would be scaled, instead of getting more room"
        assert page.errors == []


def test_a_key_shows_a_bars_time_and_source_on_a_telephone(tmp_path: Path) -> None:
    result = small_profile(program="examples.slow_startup:main")
    (tmp_path / "result.json").write_bytes(to_json(result))
    write_report(str(tmp_path))
    field = "document.querySelector('.flame input').getBoundingClientRect()"
    shown = "[...document.querySelectorAll('[data-location]:not([hidden])')]"
    with browser.browser(tmp_path) as page:

        def press(key: str) -> str:
            page.ask("Input.dispatchKeyEvent", type="keyDown", key=key)
            return str(page.evaluate("document.querySelector('.flame .chosen').textContent"))

        page.resize(390, 800)
        page.ask("Emulation.setFocusEmulationEnabled", enabled=True)
        page.open(tmp_path / "report.html")
        assert page.evaluate(f"{field}.width > 100 && {field}.right <= 390")
        page.evaluate("document.querySelector('.flame input').focus()")
        assert press("Tab").startswith("the whole job: ")
        below = press("ArrowDown")
        assert " s, " in below and not below.startswith("the whole job")
        assert press("ArrowUp").startswith("the whole job: ")

        bars = page.evaluate("[...document.querySelectorAll('.flame g')].map(g => g.dataset.name)")
        assert "sleep" in bars and "main (examples/slow_startup.py:13)" in bars
        place = None
        for index, name in list(enumerate(bars))[1:]:
            if name == "sleep":  # it belongs to the line above it
                place = "examples/slow_startup.py:22"
            elif name.endswith(")"):
                place = name[name.index("(") + 1 : -1]
            bar = f"document.querySelectorAll('.flame g')[{index}]"
            page.evaluate(f"{bar}.dispatchEvent(new Event('click'))")
            assert page.evaluate(f"{shown}.map(each => each.dataset.location)") == [place]
        assert page.errors == []
