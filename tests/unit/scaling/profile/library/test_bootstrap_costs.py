"""Which of the root's times comes first in a profile of the bootstrap."""

import pytest

from emucoll.harness.scaling.profile.library.bootstrap import _costs, _fit, _Part
from emucoll.harness.scaling.profile.ranking import group_by_line

SIZES = (2048, 4096, 8192, 16384, 32768)
TARGET = 98304


@pytest.mark.parametrize(
    ("milliseconds", "first"),
    [
        # A scan of all earlier check-ins took these two series of times on a busy machine.
        pytest.param((5, 12, 62, 206, 1045), "computation", id="quadratic"),
        pytest.param((5, 8, 34, 79, 1027), "computation", id="quadratic with a jump"),
        pytest.param((50, 110, 190, 420, 800), "sockets", id="linear"),
        pytest.param((50, 110, 190, 420, 1300), "sockets", id="linear with a jump"),
    ],
)
def test_only_a_quadratic_time_precedes_a_larger_linear_one(
    milliseconds: tuple[int, ...], first: str
) -> None:
    cpu_s = {n: [time / 1000] for n, time in zip(SIZES, milliseconds, strict=True)}
    quantities = [
        _fit(_Part("root", "computation", "cpu", "scan"), cpu_s, TARGET),
        _fit(_Part("root", "sockets", "wait"), {n: [n * 138e-6] for n in SIZES}, TARGET),
    ]
    assert group_by_line(list(_costs(quantities)))[0][0].amount.phase == first
