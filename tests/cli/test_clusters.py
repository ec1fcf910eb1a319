"""`emucoll clusters`, and clusters that differ from a shipped one in the other commands."""

from pathlib import Path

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
