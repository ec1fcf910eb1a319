"""The growth of a measured time is read from sizes that are far enough apart to show it."""

import pytest

from emucoll.harness.scaling.estimate.fits import fit_largest

TARGET = 98_304


@pytest.mark.parametrize(
    "seconds",
    [
        {512: 0.0077, 1024: 0.0234, 2048: 0.1002, 3072: 0.2014, 4096: 0.3839},
        {512: 0.0078, 1024: 0.0215, 2048: 0.0985, 3072: 0.3505, 3584: 0.3069, 4096: 0.3928},
    ],
    ids=["steady", "disturbed"],
)
def test_sizes_just_below_the_largest_do_not_hide_a_quadratic_loop(
    seconds: dict[int, float],
) -> None:
    """These times were measured for a loop of n² iterations, each of which takes 23 ns."""
    growth = fit_largest(seconds, TARGET, is_measured=True)
    at_target = growth.estimate(TARGET)
    assert (growth.law, at_target.is_supported) == ("n²", True)
    assert at_target.value == pytest.approx(23e-9 * TARGET**2, rel=0.3)


def test_a_time_that_has_begun_only_at_close_sizes_is_fitted_to_them() -> None:
    seconds = {1024: 0.0, 2048: 0.0, 3072: 3.0, 3584: 3.5, 4096: 4.0}
    assert fit_largest(seconds, 8192, is_measured=True).at(8192) == pytest.approx(8.0, rel=0.3)
