"""Flame graphs as SVG: whole XML, whatever a function is called, and widths that add up."""

from xml.etree import ElementTree

from emucoll.harness.report.html.flame_svg import flame_svg
from emucoll.harness.results.analysis.call_tree import build_tree

SVG = "{http://www.w3.org/2000/svg}"
NASTY = "<lambda> (\"a&b'.py\x00\udcff:3)</title><script>alert(1)</script>"


def drawn(stacks: list[list[str]], seconds: list[float]) -> ElementTree.Element:
    text = flame_svg(build_tree("rank", stacks, seconds), "rank <1>")
    return ElementTree.fromstring(text.encode())


def widths(root: ElementTree.Element) -> dict[str, float]:
    """By tooltip."""
    found = {}
    for bar in root.iter(f"{SVG}g"):
        title, rect = bar.find(f"{SVG}title"), bar.find(f"{SVG}rect")
        assert title is not None
        assert rect is not None
        found[str(title.text)] = float(rect.attrib["width"])
    return found


def test_bars_are_as_wide_as_their_time() -> None:
    root = drawn([["main", "a"], ["main", "b"]], [3.0, 1.0])
    assert widths(root) == {
        "rank: 4 s, 100.0%": 1200,
        "main: 4 s, 100.0%": 1200,
        "a: 3 s, 75.0%": 900,
        "b: 1 s, 25.0%": 300,
    }
    lefts = [float(rect.attrib["x"]) for rect in root.iter(f"{SVG}rect")]
    assert lefts[1:] == [0, 0, 0, 900]


def test_each_bar_follows_its_caller_whatever_the_order_of_the_stacks() -> None:
    stacks = [["main", "first", "tiny"], ["main", "second", "set"], ["main", "first", "sleep"]]
    names = [bar.get("data-name") for bar in drawn(stacks, [1e-9, 1.0, 2.0]).iter(f"{SVG}g")]
    assert names == ["rank", "main", "first", "sleep", "second", "set"]


def test_names_are_escaped() -> None:
    root = drawn([[NASTY]], [1.0])
    (script,) = root.iter(f"{SVG}script")  # the one that zooms
    assert "alert" not in str(script.text)
    [_, tip] = widths(root)
    assert tip.startswith("<lambda> (\"a&b'.py\\x00\\udcff:3)</title><script>")


def test_tiny_bars_are_left_out_and_an_empty_tree_has_no_bars() -> None:
    assert len(widths(drawn([["a"], ["b"]], [1e6, 1.0]))) == 2
    assert widths(drawn([], [])) == {}


def test_a_narrow_bar_leaves_out_the_folders_before_the_line() -> None:
    name = "main (some/long/folders/start.py:7)"
    root = drawn([["a", name], ["b", name], ["c", name]], [1000.0, 140.0, 60.0])
    labels = [text.text for text in root.iter(f"{SVG}text") if str(text.text).startswith("main")]
    assert labels == [name, "main (start.py:7)", "main (s…"]
