"""The lab's scores with thousands of ranks."""

import pytest

from emucoll.harness.diagnosis.lab.schema import LabSpec
from emucoll.harness.diagnosis.lab.score import run_lab

pytestmark = [pytest.mark.ci, pytest.mark.timeout(3000)]


@pytest.mark.full
@pytest.mark.parametrize("sizes", [(64,), LabSpec().n], ids=["64", "64-4096"])
def test_each_kind_of_scripted_hang_is_diagnosed(sizes: tuple[int, ...]) -> None:
    """These are the first samples of the study `diagnose-scripted`."""
    spec = LabSpec(seeds=13, n=sizes)
    whole, damaged, healthy = (each.outcomes for each in run_lab(spec).scores)
    assert (whole["right"], damaged["wrong"], healthy["right"]) == (spec.seeds, 0, spec.seeds)
