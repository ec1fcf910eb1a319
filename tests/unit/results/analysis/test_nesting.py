"""Spans end up within those around them, whatever a rank's Tasks did."""

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from emucoll.harness.results.analysis.span_nesting import SpanTree, nest_spans

SPANS = st.lists(
    st.tuples(st.sampled_from(["a", "a.b", "a.b.c", "d"]), st.integers(0, 9), st.integers(0, 9)),
    max_size=30,
).map(lambda spans: sorted(((n, min(b, e), max(b, e)) for n, b, e in spans), key=lambda s: s[2]))


def walk(nodes: list[SpanTree]) -> list[SpanTree]:
    return [span for node in nodes for span in (node, *walk(node.within))]


def shape(nodes: list[SpanTree]) -> list[object]:
    return [(span.name, shape(span.within)) if span.within else span.name for span in nodes]


@given(SPANS)
def test_every_span_is_there_and_none_overlaps(spans: list[tuple[str, int, int]]) -> None:
    lanes = nest_spans(spans)
    found = sorted(walk([node for lane in lanes for node in lane]), key=lambda span: span.index)
    assert [span.index for span in found] == list(range(len(spans)))
    for span, (name, begin, end) in zip(found, spans, strict=True):
        assert (span.name, span.begin, span.end) == (name, begin, end)
    siblings = [*lanes, *(span.within for span in found)]
    for row in siblings:
        assert all(one.end <= other.begin for one, other in pairwise(row))
    assert all(span.begin <= inner.begin for span in found for inner in span.within)
    assert all(inner.end <= span.end for span in found for inner in span.within)


def test_an_empty_span_nests_by_its_name() -> None:
    spans = [("a.b", 0, 0), ("a.c", 0, 3), ("a", 0, 4), ("d", 4, 4)]
    [lane] = nest_spans(spans)
    assert shape(lane) == [("a", ["a.b", "a.c"]), "d"]
    [lane] = nest_spans([("d", 0, 0), ("a.b", 0, 0), ("a", 0, 0), ("e", 0, 1)])
    assert shape(lane) == ["d", ("a", ["a.b"]), "e"]


def test_what_overlaps_is_on_a_lane_of_its_own() -> None:
    first, second = nest_spans([("x", 0, 5), ("y", 1, 6), ("all", 0, 7)])
    assert (shape(first), shape(second)) == ([("all", ["x"])], ["y"])
