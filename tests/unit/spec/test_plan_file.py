"""Plan files: from measurements to a file, and from a file to the times of a run."""

from pathlib import Path
from typing import Any

import pytest

from emucoll import api
from emucoll.errors import UsageError
from emucoll.harness.results.changed_plans import changed_plan_warnings
from emucoll.harness.runtime.result.warnings import plan_warnings
from emucoll.harness.scaling.sweep.spec import SweepSpec, list_points
from emucoll.harness.spec.plan_file import (
    Curve,
    LibraryPlan,
    describe_library,
    read_plan_file,
    write_plan_file,
)
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.series import series_names
from tests.cli.in_process import refusal
from tests.plan_files import plan_file

VIRTUAL = {"world": "virtual", "cluster": "h100-roce-16k"}
TIMERS = {
    "total": Curve(constant_s=1.0),
    "bootstrap": Curve(constant_s=0.001, linear_s=30e-6),
    "allgathers": Curve(linear_s=25e-6, quadratic_s=4e-9),
    "topo": Curve(constant_s=0.04),
    "connections": Curve(linear_s=24e-6),
}


def described(**changes: Any) -> LibraryPlan:
    measured: dict[str, Any] = {
        "version": "2.22.3",
        "digest": "00ff",
        "channels": 16,
        "ranks_per_host": 8,
        "allgathers": [(size, False) for size in (28, 28, 8, 104, 1228)],
        "host_record_bytes": 2_562_056,
        "timers": TIMERS,
        "sizes": [4096, 1024, 1024],
        "cpu_model": 'A "CPU"\\ \N{GRINNING FACE}\n\x7f',
    }
    return describe_library(**measured | changes)


@pytest.mark.parametrize("timers", [TIMERS, {}])
def test_a_written_plan_reads_back_equal(tmp_path: Path, timers: dict[str, Curve]) -> None:
    path = str(tmp_path / "plan")
    write_plan_file(described(timers=timers), path)
    assert read_plan_file(path) == described(timers=timers)
    assert api.spec(np=8, plan=path).formation == "nccl-root-2.22"


@pytest.mark.parametrize(("nranks", "warns"), [(8 * 4096, False), (8 * 4096 + 8, True)])
def test_a_size_far_beyond_the_measured_ones_is_a_warning(nranks: int, warns: bool) -> None:
    codes = [warning.code for warning in plan_warnings("mine.toml", described(), nranks)]
    assert ("far-target" in codes) is warns


def test_socket_calls_are_not_charged_a_second_time() -> None:
    """Three AllGathers of the bootstrap take 30 µs a rank, so the two later ones take 20."""
    timers = {timer.name: timer for timer in described().timers}
    assert list(timers) == ["bootstrap", "allgathers", "topo", "connections"]
    assert timers["bootstrap"].local == Curve(constant_s=0.001)
    assert timers["allgathers"].local.linear_s == pytest.approx(5e-6)
    assert 0 < timers["topo"].sockets.constant_s < 0.04
    for name, timer in timers.items():
        whole_s = timer.local.at(5000) + timer.sockets.at(5000)
        assert whole_s == pytest.approx(TIMERS[name].at(5000))


def test_local_work_is_never_negative() -> None:
    (_, timer) = described(timers={"bootstrap": Curve(linear_s=1e-3), "allgathers": Curve()}).timers
    assert timer.local == timer.sockets == Curve()


@pytest.mark.parametrize(
    ("version", "based_on"),
    [("2.18.3", "nccl-2.22.3"), ("2.26.2", "nccl-2.23.4"), ("3.1.0", "nccl-2.32.7")],
)
def test_an_unknown_release_forms_its_ring_as_the_nearest(version: str, based_on: str) -> None:
    plan = described(version=version, allgathers=[(120, True)] * 6)
    assert plan.based_on == based_on
    assert plan.allgathers[-1].phase == "allgathers.gather_6"


def test_a_library_without_ring_allgathers_has_no_plan() -> None:
    with pytest.raises(UsageError, match="it has no AllGather"):
        described(allgathers=[])


def test_a_simulated_run_takes_what_the_file_says(tmp_path: Path) -> None:
    groups = {"groups": "tp=8,dp=2", "group_init": "split_group"}
    result = api.run(api.spec(np=16, plan=str(plan_file(tmp_path)), **groups, **VIRTUAL))
    gathers = [(gather.name, gather.record_bytes) for gather in result.allgathers]
    assert (gathers, result.wrong) == ([("ring-bidir", 120), ("ring", 200)], 0)
    phases = {phase.name: phase.mean_s for phase in result.phases}
    assert phases["kernels"] == pytest.approx(0.002)
    assert phases["allgathers.local"] == pytest.approx(16 * 1e-4 + 256 * 1e-6)
    assert phases["rest.local"] == pytest.approx(256 * 2e-6)
    assert phases["groups.tp.rest_local"] == pytest.approx(64 * 2e-6)
    # Seven records of 3 MB at the cluster's 3 GB/s, and a little for latencies and calls.
    for exchange in ("topo.exchange", "groups.tp.topo_exchange"):
        assert phases[exchange] == pytest.approx(7e-3, rel=0.05)
    assert phases["groups.dp.topo_exchange"] == 0, "its members are on different hosts"


def test_a_changed_file_is_another_run(tmp_path: Path) -> None:
    def spec(old: str, new: str) -> Spec:
        return api.spec(np=4, plan=str(plan_file(tmp_path, old, new)), **VIRTUAL)

    first, commented = spec("", ""), spec("\nformat", "# a comment\nformat")
    changed = spec("0.002", "0.003")
    ids = [point.id for point in list_points(SweepSpec(runs=(first, commented, changed), out="."))]
    assert ids[0] == ids[1] != ids[2]
    assert len(set(series_names((first, changed)).values())) == 2
    (tmp_path / "plan.toml").unlink()  # a spec has all that it needs, as on another host
    results = [api.run(first), api.run(changed)]
    assert results[1].total_s == pytest.approx((results[0].total_s or 0) + 0.001)
    assert [warning.code for warning in changed_plan_warnings(results)] == ["changed-plan"]
    assert changed_plan_warnings(results[:1] * 2) == []


@pytest.mark.parametrize(
    ("old", "new", "why"),
    [
        ("channels = 12", "channels = ", "it is not valid TOML"),
        ('format = "emucoll.plan/1"', "", "this is not a plan file"),
        ("plan/1", "plan/2", "'emucoll.plan/2' - at format"),
        ("channels = 12", "chanels = 12", "unknown field chanels"),
        ("channels = 12", "", "missing required field channels"),
        ("0.002", "-0.002", ">= 0.0 - at timers[0].local.constant_s"),
        ("0.002", "nan", "at timers[0].local.constant_s"),
        ("0.002", "inf", "at timers[0].local.constant_s"),
        ("0.002", '"2ms"', "expected float, got str"),
        ("[1024, 16384]", "[]", "at sizes"),
        ('"nccl-2.29.7"', '"mine:PLAN"', "based_on: no plan is called 'mine:PLAN'"),
        ('"nccl-2.29.7"', '"ncclx+multiroot"', "has no root"),
        ("record_bytes = 120", "record_bytes = 30", "an address takes 28 bytes"),
        ("bootstrap.ring", "bootstrap.other", "must follow an AllGather of those addresses"),
        ("allgathers.peer_info", "peer_info", "expected TIMER.NAME"),
        ('"kernels"', '"rest"', "two steps have the phase 'rest.local'"),
        ('"kernels"', '"total"', "the sum of the others"),
        ('"kernels"', '"loop"', "has a name that emucoll reserves"),
        ('"kernels"', '"groups"', "is reserved by emucoll"),
    ],
)
def test_a_bad_file_is_refused(tmp_path: Path, old: str, new: str, why: str) -> None:
    path = plan_file(tmp_path, old, new)
    error = refusal("run", "-np", 8, "--plan", path)
    assert error.startswith(f"plan {path}: ")
    assert why in error


@pytest.mark.parametrize(
    ("flags", "why"),
    [
        ("--plan missing.toml", "plan missing.toml: No such file"),
        ("--plan {}+multiroot", "add +multiroot to the file's based_on"),
        ("--plan {} --channels 4", "were measured with 12 channels"),
    ],
)
def test_options_that_do_not_go_with_a_file(tmp_path: Path, flags: str, why: str) -> None:
    assert why in refusal("run", "-np", 8, *flags.format(plan_file(tmp_path)).split())
