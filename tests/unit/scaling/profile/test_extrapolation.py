"""The extrapolation of a target that is too large to simulate."""

import pytest

from emucoll.harness.scaling.profile.simulate import Part, TimeBreakdown, extrapolate_breakdown

CPU, BYTES, STEPS = (
    Part("store", "serve", "cpu"),
    Part("store", "serve", "bytes"),
    Part("rank", "bootstrap.ring", "steps"),
)


def test_phases_are_extrapolated_whole_and_split_as_at_the_largest_size() -> None:
    """A server's CPU and its link are busy at once: either may be what is waited for."""
    cpu_of = {128: 0.9, 256: 0.1, 512: 0.0001, 1024: 0.5}
    blames = {
        n: TimeBreakdown(
            2.0 * n,
            {CPU: n * share, BYTES: n * (1 - share), STEPS: 1.0 * n},
            [],
            served_s={"store": 2.0 * n},
        )
        for n, share in cpu_of.items()
    }
    there = extrapolate_breakdown(blames, 98_304)
    assert there.parts == pytest.approx({CPU: 49_152, BYTES: 49_152, STEPS: 98_304})
    assert there.total_s == pytest.approx(2 * 98_304)
    assert there.served_s == pytest.approx({"store": 2 * 98_304})
