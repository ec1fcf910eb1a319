"""What progress says while a machine is calibrated."""

from emucoll.harness.scaling.calibrate.measure import PROGRESS_LABELS, Sizes, calibration_specs


def test_every_run_has_a_progress_label() -> None:
    runs = calibration_specs(Sizes())
    assert PROGRESS_LABELS.keys() == runs.keys()
    assert not set(PROGRESS_LABELS.values()) & runs.keys()
