import pytest

from emucoll.harness.results.analysis.growth_curve import extrapolation_curve


@pytest.mark.parametrize(
    ("law", "at"),
    [
        ("n²", lambda n: 3 + 2 * n**2),
        ("n", lambda n: 5 + n),
        ("constant", lambda n: 7.0),
        ("none fits", lambda n: n**1.5),
    ],
)
def test_the_curve_joins_both_ends_in_the_shape_of_its_class(law: str, at: object) -> None:
    assert callable(at)
    line = extrapolation_curve(law, (64, at(64)), (4096, at(4096)))
    assert line is not None
    sizes, values = line
    assert (sizes[0], sizes[-1]) == pytest.approx((64, 4096))
    assert values == pytest.approx([at(n) for n in sizes])


@pytest.mark.parametrize(
    ("largest", "target"), [((64, 1.0), (64, 1.0)), ((64, 0.0), (128, 1.0)), ((64, 1.0), (128, 0))]
)
def test_no_curve_for_impossible_ends(
    largest: tuple[int, float], target: tuple[int, float]
) -> None:
    assert extrapolation_curve("n", largest, target) is None
