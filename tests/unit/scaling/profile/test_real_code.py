"""The functions of NCCL and PyTorch that a profile names for its phases."""

import pytest

from emucoll import api
from emucoll.harness.scaling.profile.emulated.real_code import find_real_code
from emucoll.harness.spec.resolved import resolve


# `ProcessGroupNCCL::broadcastUniqueNCCLID` calls `get`, and `allgatherUniqueNCCLIDs` `multiGet`.
@pytest.mark.parametrize(("roots", "function"), [(1, "TCPStore::get"), (4, "TCPStore::multiGet")])
def test_the_call_that_fetches_the_unique_ids(roots: int, function: str) -> None:
    run = resolve(api.spec(np=512, plan="pytorch", roots=roots))
    assert find_real_code(run, "rank", "pytorch.unique_ids").function == function
