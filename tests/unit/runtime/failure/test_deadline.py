"""When a run is told beforehand that it will not end in time."""

from emucoll.harness.runtime.tcp.layout import deadline_warning, lay_out
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.machine import Machine

TWO_CORES = Machine(cores_online=2, cores_allowed=2)


def warning(deadline_s: float) -> str | None:
    spec = Spec(nranks=8000, allgather="ring", deadline_s=deadline_s)
    found = deadline_warning(spec, lay_out(resolve(spec), TWO_CORES))
    return None if found is None else found.text


def test_it_takes_longer_at_best() -> None:
    assert warning(100) == "The run is expected to take at least 562 s, but --deadline is 100 s."


def test_it_is_expected_to_take_longer() -> None:
    assert (
        warning(600)
        == "The run is expected to take about 802 s (562 to 3210 s), but --deadline is 600 s."
    )


def test_it_is_expected_to_end_in_time() -> None:
    assert warning(1000) is None
