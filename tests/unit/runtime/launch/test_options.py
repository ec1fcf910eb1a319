"""What users type about hosts, and what is refused without asking any."""

import importlib
from pathlib import Path

import pytest
from msgspec.structs import replace

from emucoll.api import UsageError, spec
from emucoll.harness.runtime.launch.launchers import choose_launcher, fill_template
from emucoll.harness.runtime.launch.probe import (
    read_software,
    validate_software,
    with_user_imports,
)
from emucoll.harness.runtime.repeat import check_repeats
from emucoll.harness.scaling.sweep.spec import SweepSpec, check_sweep
from emucoll.harness.spec.host_lists import parse_hosts
from emucoll.harness.spec.launch import Launch

SSH = "ssh {host} {command}"


def test_lists_and_files_of_hosts(tmp_path: Path) -> None:
    assert parse_hosts("a, me@b r[1-2]n[08-09,11]")[:6] == (
        "a",
        "me@b",
        "r1n08",
        "r1n09",
        "r1n11",
        "r2n08",
    )
    (tmp_path / "hosts").write_text("\ufeff# ours\r\na slots=8\r\n\r\nb  # spare\r\na\r\n")
    assert parse_hosts(str(tmp_path / "hosts")) == ("a", "b")


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"hosts": "a,b"}, "needs --launcher"),
        ({"launcher": "ssh"}, "expected slurm, ray"),
        ({"launcher": SSH}, "needs --hosts"),
        ({"launcher": f"{SSH} '", "hosts": "a"}, "No closing quotation"),
        ({"launcher": SSH, "hosts": "a,a"}, "named twice"),
        ({"launcher": SSH, "hosts": "a,-oOption"}, "not a host name"),
        ({"launcher": SSH, "hosts": "a,$(b)"}, "not a host name"),
        ({"launcher": SSH, "hosts": "./none"}, "No such file"),
        ({"launcher": SSH, "hosts": "n[1-999][1-999][1-999]"}, "more than 1000"),
        ({"launcher": "Slurm", "network": "eth0"}, "expected a network such as"),
        ({"launcher": "slurm", "network": "fd00::/8"}, "give --ip 6"),
        ({"launcher": "attach:3"}, "--control-port"),
        ({"launcher": "ray", "world": "virtual"}, "real processes"),
    ],
)
def test_what_is_refused(options: dict[str, str], says: str) -> None:
    with pytest.raises(UsageError, match=says):
        spec(np=8, **options)


@pytest.mark.parametrize(
    ("nodes", "says"),
    [
        ("", "needs a Slurm allocation"),
        ("n7", "one node, n7"),
        ("n[0001-1001]", "has 1001 nodes.*Select fewer with --hosts"),
    ],
)
def test_allocations_that_are_refused(
    monkeypatch: pytest.MonkeyPatch, nodes: str, says: str
) -> None:
    monkeypatch.setenv("SLURM_JOB_NODELIST", nodes)
    with pytest.raises(UsageError, match=says):
        choose_launcher(Launch(launcher="slurm"))


def test_the_limit_on_hosts_applies_to_those_that_are_chosen(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("SLURM_JOB_NODELIST", "gpu[00001-12288],cpu7")
    launch = Launch(launcher="slurm", hosts=("cpu7", "gpu12000"))
    assert choose_launcher(launch).names == ["cpu7", "gpu12000"]


def test_a_heterogeneous_job_has_the_nodes_of_all_components(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("SLURM_JOB_NODELIST", "a1")
    monkeypatch.setenv("SLURM_JOB_NODELIST_HET_GROUP_0", "a1")
    monkeypatch.setenv("SLURM_JOB_NODELIST_HET_GROUP_1", "a1,b[1-2]")
    assert choose_launcher(Launch(launcher="slurm")).names == ["a1", "b1", "b2"]


def test_hosts_that_attach_cannot_repeat() -> None:
    with pytest.raises(UsageError, match="leave after one run"):
        check_repeats(spec(np=8, launcher="attach:2", control_port=7447), 2, 0)
    with pytest.raises(UsageError, match="leave after one run"):
        check_sweep(SweepSpec(runs=(spec(np=8, launcher="attach:2", control_port=7447),), out="o"))


def test_what_a_users_module_imports_is_compared(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "theirs").mkdir()
    (tmp_path / "theirs/ring.py").write_text(
        "import json, numpy, emucoll.rank\nfrom . import sizes"
    )
    (tmp_path / "theirs/sizes.py").write_text("from their_constants import FAN_OUT")
    (tmp_path / "their_constants.py").write_text("FAN_OUT = 2")
    monkeypatch.syspath_prepend(tmp_path)
    importlib.import_module("theirs.ring")
    assert with_user_imports(["theirs.ring"]) == ["theirs.ring", "theirs.sizes", "their_constants"]


def test_templates() -> None:
    command = ["my python", "-m", "x"]
    assert fill_template("kubectl exec -i {host} -- {command}", "a", command)[3:] == [
        "a",
        "--",
        *command,
    ]
    assert fill_template(SSH, "a", command) == ["ssh", "a", "'my python' -m x"]
    assert fill_template("ssh {host} 'exec {command}'", "a", command)[2:] == [
        "exec 'my python' -m x"
    ]


@pytest.mark.parametrize(
    ("theirs", "says"),
    [
        ({"python": "CPython 3.99"}, "has CPython 3.99"),
        ({"source": "0"}, "has emucoll"),
        ({"modules": {"examples.tree": None}}, "does not find your module"),
        ({"modules": {"examples.tree": "0"}}, "has another version of your module"),
    ],
)
def test_other_software(theirs: dict[str, object], says: str) -> None:
    ours = read_software(["examples.tree"])
    with pytest.raises(UsageError, match=f"host b {says}"):
        validate_software("b", replace(ours, **theirs), ours)
