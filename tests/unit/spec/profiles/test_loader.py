"""Files that extend others, plain values, changes in a name, mistakes, and the template."""

from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.results.failures import error_from_exception
from emucoll.harness.spec.profiles.cluster_template import make_template
from emucoll.harness.spec.profiles.clusters import find_cluster, list_keys
from emucoll.harness.spec.profiles.loader import MAX_EXTENDS, Value, bundled_names
from tests.cli.command import CHECKOUT

BASE = 'extends = "ethernet-64"\n'


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write(text: str, name: str = "mine.toml") -> str:
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text(text)
    return name


def values_of(name: str) -> dict[str, Value]:
    return find_cluster(name, 1).profile.values


def refusal(name: str) -> str:
    with pytest.raises(UsageError) as raised:
        find_cluster(name, 1)
    return error_from_exception(raised.value).what


def test_a_file_changes_only_what_it_names() -> None:
    mine = values_of(write(f'{BASE}somaxconn = 128\n[latency]\nbetween_hosts = "7us"'))
    inherited = values_of("ethernet-64+link_bandwidth=none+loopback_bandwidth=none")
    assert mine.keys() == inherited.keys()
    changed = {key for key, value in inherited.items() if mine[key] != value}
    assert changed == {"kernel.somaxconn", "latency.between_hosts"}
    assert mine["latency.between_hosts"][:4] == (7e-6, 7e-6, 7e-6, "given in mine.toml")


@pytest.mark.parametrize(("release", "is_old"), [("5.15", True), ("6.10", False), ("6.1", True)])
def test_a_release_may_be_a_number(release: str, is_old: bool) -> None:
    assert find_cluster(write(f"{BASE}release = {release}"), 1).has_old_syn_retries is is_old


def test_paths_are_relative_to_the_file_that_names_them() -> None:
    write(f"{BASE}hosts = 1", "base.toml")
    write(f"{BASE}hosts = 2", "site/base.toml")
    assert find_cluster(write('extends = "base.toml"', "site/mine.toml"), 1).hosts == 2
    assert find_cluster(write('extends = "../base.toml"', "site/mine.toml"), 1).hosts == 1


def test_changes_in_a_name() -> None:
    assert find_cluster("ethernet-64+hosts=2+somaxconn=9+hosts=1e+3", 1).hosts == 1000
    assert find_cluster(write('extends = "ethernet-64+hosts=5"'), 1).hosts == 5
    cluster = find_cluster(write(f"{BASE}hosts = 3", "a+hosts=4.toml") + "+gpus_per_host=2", 1)
    assert (cluster.hosts, cluster.gpus_per_host) == (3, 2)
    assert "hosts is '0': expected a whole number" in refusal("ethernet-64+hosts=0")


def test_the_remedy_for_too_small_a_cluster_works() -> None:
    with pytest.raises(UsageError, match=r"hosts = 9 .* \+hosts=9 "):
        find_cluster("ethernet-64", 65)
    with pytest.raises(UsageError, match=r"\+hosts=22 "):
        find_cluster("ethernet-64", 64).check_room(64, 3)
    find_cluster("ethernet-64+hosts=22", 64).check_room(64, 3)


def test_all_mistakes_are_one_list() -> None:
    write(f"{BASE}hosts = 0", "base.toml")
    text = 'extends = "base.toml"\nsomaxcon = 1\ncolour = 2\nrelease = "jammy"\n[cpu]\nhosts = 4'
    assert refusal(write(text)).splitlines() == [
        "mine.toml has 5 mistakes:",
        "- base.toml: hosts is 0: expected a whole number, 1 or more",
        "- unknown key 'somaxcon': did you mean 'kernel.somaxconn'?",
        "- unknown key 'colour' (emucoll clusters NAME lists the keys)",
        "- hosts belongs to no section: move it above the line [cpu]",
        "- kernel.release: 'jammy': expected a Linux release, such as 5.15",
    ]


def test_a_misspelled_key_is_not_also_missing() -> None:
    whole = (CHECKOUT / "profiles/clusters/ethernet-64.toml").read_text()
    said = refusal(write(whole.replace("\nhosts =", "\nhostz =")))
    assert said == "mine.toml: unknown key 'hostz': did you mean 'hosts'?"


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ('extends = "mine.toml"', "cannot extend itself: mine.toml → mine.toml"),
        ('extends = "other.toml"', "cannot extend itself: mine.toml → other.toml → mine.toml"),
        ('extends = "h100-roce-16"', "did you mean 'h100-roce-16k'?"),
        ('extends = "other"', "did you mean 'other.toml'?"),
        ('extends = "gone.toml"', "there is no file 'gone.toml'"),
        ('extends = ["ethernet-64"]', "expected one name or path"),
        ('extend = "ethernet-64"', "did you mean 'extends'?"),
        ("hosts = 4", 'begin the file with extends = "NAME"'),
        (f"{BASE}between_hosts = 50us", "units need quotes"),
        (f"{BASE}release = 6", "kernel.release is 6: expected words in quotes"),
        (f"{BASE}hosts = {{}}", "hosts: say where the value comes from"),
        (f"{BASE}somaxconn = 1\nkernel.somaxconn = 2", "kernel.somaxconn is given twice"),
    ],
)
def test_one_mistake_is_one_line(text: str, says: str) -> None:
    write('extends = "mine.toml"', "other.toml")
    (line,) = refusal(write(text)).splitlines()
    assert says in line


def test_the_longest_chain() -> None:
    write(BASE, "2.toml")  # N.toml is a chain of N files, with the shipped one
    for length in range(3, 2000):
        write(f'extends = "{length - 1}.toml"', f"{length}.toml")
    assert find_cluster(f"{MAX_EXTENDS}.toml", 1).hosts == 8
    for length in (MAX_EXTENDS + 1, 1999):
        assert refusal(f"{length}.toml").endswith("at most 16 files may extend each other")


@pytest.mark.ci
@pytest.mark.parametrize("name", [*bundled_names("clusters"), "site/racks.toml+hosts=3"])
def test_any_line_of_a_template_may_be_uncommented(name: str) -> None:
    write(f'{BASE}hosts_per_rack = 2\nrelease = "5.4"\nbandwidth = "3MiB"', "site/racks.toml")
    original = values_of(name)
    lines = make_template(find_cluster(name, 1).profile).splitlines()
    assert all(any(key in line for line in lines) for key in list_keys())
    unchanged = values_of(write("\n".join(lines), "elsewhere/mine.toml"))
    assert {key: value[:3] for key, value in unchanged.items()} == {
        key: value[:3] for key, value in original.items()
    }
    for index in (index for index, line in enumerate(lines) if line.startswith("# ")):
        values = values_of(
            write("\n".join([*lines[:index], lines[index][1:], *lines[index + 1 :]]))
        )
        for key, value in original.items():
            assert (values[key].value, values[key].words) == (value.value, value.words)
    everything = values_of(write("\n".join(line.removeprefix("#") for line in lines)))
    del everything["network.link_bandwidth"]  # it keeps its range, as an assumption
    assert all(value.source == "given in mine.toml" for value in everything.values())
