"""The plans of exact releases, and those that stand for others."""

import pytest

from emucoll.errors import UsageError
from emucoll.harness.spec.options.grids import expand_options
from emucoll.harness.spec.resolved import resolve
from emucoll.loading import find_plan
from emucoll.plans.releases import substitution_text

H100, ETHERNET = (
    {"world": "virtual", "cluster": name} for name in ("h100-roce-16k", "ethernet-64")
)


@pytest.mark.parametrize(
    ("plan", "options", "records"),
    [
        ("nccl-2.31.2", {}, [120, 152, 2324, 4]),
        ("nccl-2.32.7", H100, [120, 184, 2328, 4]),
        ("nccl-2.32.7", ETHERNET, [120, 184, 2328]),
        ("nccl-2.32.7", ETHERNET | {"nvls": True}, [120, 184, 2328, 4]),
        ("nccl-2.32.7", {"nvls": False}, [120, 184, 2328]),
        ("nccl-2.32.7", {"ranks_per_host": 1}, [120, 184, 2328]),
    ],
)
def test_the_fourth_allgather(plan: str, options: dict, records: list[int]) -> None:
    (spec,) = expand_options({"np": 16, "plan": plan, **options})
    assert [each.record_bytes for each in resolve(spec).plan.gathers] == records


@pytest.mark.parametrize(
    ("asked", "taken", "has_warning"),
    [
        ("nccl-2.26.2", "nccl-2.23.4", True),
        ("nccl-2.32.6+multiroot", "nccl-2.32.3+multiroot", True),
        ("nccl-2.32", "nccl-2.32.7", True),
        ("nccl-2.31.2", "nccl-2.31.2", False),
        ("nccl-2.29.7-1", "nccl-2.29.7", False),
        ("pytorch-2.14.1", "pytorch-2.14", False),
    ],
)
def test_the_nearest_plan_below(asked: str, taken: str, has_warning: bool) -> None:
    assert find_plan(asked).name == taken
    assert (substitution_text(asked) is not None) is has_warning


def test_what_is_said_of_a_substitution() -> None:
    assert substitution_text("nccl-2.32") == "nccl-2.32 is read as its last patch, nccl-2.32.7."
    assert "bidirectional rings" in substitution_text("nccl-2.28.7")


@pytest.mark.parametrize(
    ("asked", "why"),
    [
        ("nccl-2.27.99", "no such release.*Use nccl-2.27.7"),
        ("nccl-2.33.1", "newer than any.*Use nccl-2.32.7"),
        ("nccl-3.22.1", "newer than any"),
        ("pytorch-2.17", "newer than any.*Use pytorch-2.16"),
        ("nccl-2.18.1", "older than all.*Use nccl-2.22.3"),
    ],
)
def test_releases_without_a_plan(asked: str, why: str) -> None:
    with pytest.raises(UsageError, match=why):
        expand_options({"np": 4, "plan": asked})
