"""`emucoll clusters`, and clusters that differ from a shipped one in the other commands."""

from pathlib import Path

import pytest

from tests.cli.in_process import in_process

CHANGED = "ethernet-64+hosts=16+latency.between_hosts=3ms"


def test_the_built_in_clusters_are_listed() -> None:
    names = in_process("clusters", "--json").document["names"]
    assert [entry["name"] for entry in names] == ["ethernet-64", "h100-roce-16k", "h100-roce-98k"]
    assert in_process("clusters", "h100").exit_code == 2


def test_an_edited_template_equals_changes_in_the_name(tmp_path: Path) -> None:
    template = in_process("clusters", "ethernet-64").out.decode()
    edited = template.replace('# latency.between_hosts = "30us"', 'latency.between_hosts = "3ms"')
    (file := tmp_path / "mine.toml").write_text(edited)
    in_file, in_name, shipped = (
        in_process("run", "-np", 16, "--world", "virtual", "--cluster", cluster, "--json").document
        for cluster in (file, CHANGED, "ethernet-64")
    )
    assert in_file["total_s"] == in_name["total_s"] > 5 * shipped["total_s"]


def test_a_file_has_a_link_only_if_it_says_so(tmp_path: Path) -> None:
    """The time without a link comes from the code before the model had one, or `store_read`."""
    (old := tmp_path / "old.toml").write_text('extends = "ethernet-64"')
    (new := tmp_path / "new.toml").write_bytes(in_process("clusters", "ethernet-64").out)
    job = "run -np 16 --world virtual --allgather bruck --record-bytes 10000 --json"
    removed = "ethernet-64+link_bandwidth=none+loopback_bandwidth=none"
    in_old, in_removed, in_new, shipped = (
        in_process(*job.split(), "--cluster", f"{cluster}+store_read=none").document["total_s"]
        for cluster in (old, removed, new, "ethernet-64")
    )
    assert in_old == in_removed == pytest.approx(1.972567e-3)
    assert in_new == shipped > in_old
