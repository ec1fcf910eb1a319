"""The growth that a sweep names for measured times, on times that real sweeps have recorded."""

import pytest

from emucoll.harness.results.schema import MetricKind
from emucoll.harness.scaling.sweep.growth import fit_metric

SIZES = (16, 32, 64, 128, 256)


@pytest.mark.parametrize(
    ("kind", "milliseconds", "law"),
    [
        # All ranks together send n² messages in a ring, and share two cores.
        ("time", (21.6, 41.9, 88.3, 218.0, 723.0), "n²"),
        ("time", (21.2, 44.8, 89.2, 214.0, 727.0), "n²"),
        # The store answers the same few requests for each rank.
        ("cpu", (3.04, 4.15, 6.58, 9.95, 28.2), "n"),
        ("cpu", (2.89, 5.75, 6.59, 13.6, 18.2), "n"),
    ],
)
def test_a_noisy_time_grows_as_the_work_behind_it(
    kind: MetricKind, milliseconds: tuple[float, ...], law: str
) -> None:
    by_size = {n: [value / 1000] for n, value in zip(SIZES, milliseconds, strict=True)}
    fit = fit_metric("", "metric", "s", by_size, kind)
    assert fit.law == law and "n³" not in fit.laws
