"""Names with a release in them: the nearest one is near by number, not by spelling."""

import pytest

from emucoll.harness.spec.releases import nearest_release, parse_release
from emucoll.harness.spec.suggestions import suggest_name

NAMES = ["lib-1.9.4", "lib-1.10.2", "lib-1.30.2", "other-1.28.1", "ring"]


@pytest.mark.parametrize(
    ("name", "near"),
    [
        ("lib-1.12.2", "lib-1.10.2"),
        ("lib-1.2.0", "lib-1.9.4"),  # older than all
        ("LIB-1.28.1", "lib-1.30.2"),
        ("other-1.9.4", "other-1.28.1"),
        ("lib-1.11+more", "lib-1.10.2+more"),
        ("rings", "ring"),
    ],
)
def test_the_nearest_release_is_suggested(name: str, near: str) -> None:
    assert suggest_name(name, NAMES, "+more").startswith(f"did you mean {near!r}?")


def test_releases_are_read_from_versions() -> None:
    assert parse_release("RCCL 2.21.5-HEAD:0a1b2c3") == (2, 21, 5)
    assert parse_release("ring") == ()
    assert nearest_release((2, 3), ["ring"]) is None


def test_a_release_is_suggested_although_the_hyphen_is_missing() -> None:
    suggestion = suggest_name("nccl2.27", ["nccl-2.22.3", "nccl-2.27.7", "nccl-2.32.7"])
    assert suggestion.startswith("did you mean 'nccl-2.27.7'?")
