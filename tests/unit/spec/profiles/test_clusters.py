"""What a cluster's file says of its kernel."""

from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.spec.profiles.clusters import find_cluster
from tests.cli.command import CHECKOUT

KNOWN = (CHECKOUT / "profiles" / "clusters" / "ethernet-64.toml").read_text()


def cluster_of(release: str, folder: Path) -> str:
    """A file with that entry at the end, which is in [kernel]."""
    file = folder / "cluster.toml"
    file.write_text(f"{KNOWN}\n{release}\n")
    return str(file)


@pytest.mark.parametrize(
    ("release", "again_s", "gives_up_s"),
    [
        ("", (1, 2, 3, 4, 5, 7, 11), 131),
        ('release = { value = "5.15", assumption = "as everywhere" }', (1, 3, 7, 15), 127),
        ('release = { value = "5.14.0-427.el9.x86_64", source = "uname -r" }', (1, 3, 7, 15), 127),
        ('release = { value = "6.10.3", source = "uname -r" }', (1, 2, 3, 4, 5, 7, 11), 131),
    ],
)
def test_when_a_syn_is_sent_again(
    release: str, again_s: tuple[float, ...], gives_up_s: float, tmp_path: Path
) -> None:
    costs = find_cluster(cluster_of(release, tmp_path), 64).costs()
    assert costs.syn_retries_s[: len(again_s)] == again_s
    assert costs.syn_give_up_s == gives_up_s


def test_invalid_kernel_release_is_a_usage_error(tmp_path: Path) -> None:
    file = cluster_of('release = { value = "jammy", source = "lsb_release" }', tmp_path)
    with pytest.raises(UsageError, match=r"kernel\.release: 'jammy': expected a Linux release"):
        find_cluster(file, 64)


@pytest.mark.parametrize("name", ["h100-roce-98k", "h100-roce-16k", "ethernet-64"])
def test_every_built_in_cluster_has_the_measured_cost_of_the_store(name: str) -> None:
    """PyTorch's store took 75 to 89 us of CPU time for each rank of such a formation."""
    costs = find_cluster(name, 1).costs()
    assert 75e-6 <= costs.accept_s + 3 * (costs.store_read_s + costs.send_s) <= 89e-6
