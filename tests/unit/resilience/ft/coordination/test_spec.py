"""Which sizes there are, and which fit a machine."""

import re

import pytest
from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.resilience.ft.coordination.spec import (
    CoordinationSpec,
    MachineResources,
    Size,
    all_sizes,
    check,
    check_resources,
    largest_fitting,
    memory_bytes,
    parse_managers,
)

SPEC = CoordinationSpec(torchft="here", replicas=(12, 2), ranks_per_replica=(4096, 256))


def test_every_combination_is_a_size() -> None:
    of = {count: all_sizes(replace(SPEC, managers=count)) for count in (0, 3, None)}
    assert of[3] == [Size(2, 256, 2), Size(2, 4096, 2), Size(12, 256, 3), Size(12, 4096, 3)]
    assert [size.managers for size in of[0]] == [0] * 4
    assert [size.managers for size in of[None]] == [2, 2, 12, 12]


def test_managers_are_parsed_from_words_or_numbers() -> None:
    assert [parse_managers(text) for text in ("none", "all", "0", "12")] == [0, None, 0, 12]
    for text in ("", "-1", "some", "1.5", "²", "9" * 9):
        with pytest.raises(UsageError, match="expected none, all"):
            parse_managers(text)


@pytest.mark.parametrize(
    ("changed", "says"),
    [
        ({"replicas": (0,)}, "--replicas is 0: expected 1 to"),
        ({"ranks_per_replica": (4, 0)}, "--ranks-per-replica is 0: expected 1 to"),
        ({"rounds": 0}, "--rounds is 0"),
        ({"deadline_s": 0.0}, "--deadline is 0 s"),
        ({"replicas": (20_000,)}, "81920000 ranks: expected at most 1048576"),
    ],
)
def test_invalid_sizes_are_usage_errors(changed: dict[str, object], says: str) -> None:
    check(SPEC)
    with pytest.raises(UsageError, match=says):
        check(replace(SPEC, **changed))


def test_descriptors_are_those_of_a_process() -> None:
    check_resources(SPEC, MachineResources(4196, None), has_handles=True)
    with pytest.raises(UsageError, match="--ranks-per-replica can be 4095 at most"):
        check_resources(SPEC, MachineResources(4195, None), has_handles=True)
    emulated = replace(SPEC, managers=0)
    check_resources(emulated, MachineResources(112, None), has_handles=True)
    with pytest.raises(UsageError, match="--replicas can be 11 at most"):
        check_resources(emulated, MachineResources(111, None), has_handles=True)


def test_the_suggested_size_fits_into_memory() -> None:
    spec = replace(SPEC, managers=None)
    whole = memory_bytes(Size(12, 4096, 12), has_handles=False)
    check_resources(spec, MachineResources(None, whole), has_handles=False)
    with pytest.raises(UsageError, match="--managers 11 would fit") as caught:
        check_resources(spec, MachineResources(None, whole - 1), has_handles=False)
    [managers] = re.findall(r"--managers (\d+)", str(caught.value))
    check_resources(
        replace(spec, managers=int(managers)), MachineResources(None, whole - 1), has_handles=False
    )
    with pytest.raises(UsageError, match="--managers none --replicas 0 would fit"):
        check_resources(spec, MachineResources(None, 1), has_handles=False)


@pytest.mark.parametrize("most", [0, 1, 6, 9])
def test_largest_fitting(most: int) -> None:
    assert largest_fitting(lambda number: number <= most, 10) == most


def test_each_emulated_manager_holds_a_view_of_all_replicas() -> None:
    """Twice the replicas have twice as many views, and each view is twice as long."""
    small, medium, large = (memory_bytes(Size(n, 1, 0), has_handles=False) for n in (100, 200, 400))
    assert large - medium > 2 * (medium - small) > 0
