"""The sizes from which `project` says that a job fails, against runs in virtual time, which count
descriptors and time waits by themselves.
"""

import shlex
from typing import Any

import pytest

from emucoll.errors import UsageError
from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.simulation.run import run
from emucoll.harness.scaling.project.projection import project
from emucoll.harness.scaling.project.schema import Failure, ProjectResult
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.spec.layouts import parse_grouping
from emucoll.harness.spec.options.grids import expand_options
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.skew import LateRanks
from emucoll.sim.cost import SYN_GIVE_UP_S, SYN_RETRIES_S, syn_schedule

CLUSTER = "h100-roce-16k"
STORE_TIMEOUT = "init_process_group"
"""Where a job sets the timeout of the store."""


def project_on(cluster: str, plan: str, n: int, **options: Any) -> ProjectResult:
    return project(
        ProjectSpec(plan=(plan,), n=(n,), cluster=cluster, draws=0, advice=False, **options)
    )


def run_command(command: str | None, n: int | None = None) -> RunResult:
    """Run a failure's command, with `n` ranks if that is given."""
    assert command is not None
    words = shlex.split(command)[2:]
    options = {flag.lstrip("-"): value for flag, value in zip(words[::2], words[1::2], strict=True)}
    (spec,) = expand_options(options if n is None else options | {"np": str(n)})
    return run(spec)


def confirm(failure: Failure, setting: str, unit: int = 1) -> None:
    """Assert that the size below the failure's passes, and that its own fails for that reason."""
    below, above = (run_command(failure.command, n) for n in (failure.from_n - unit, None))
    assert below.ok, below.error
    assert above.nranks == failure.from_n and above.exit_code == 3 and above.error is not None
    assert setting in (above.error.next or "") and failure.key in (above.error.next or "")
    assert setting in failure.setting


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("plan", "changes", "n", "key", "setting"),
    [
        ("pytorch-2.13", "+nofile=50", 64, "limits.nofile", "ulimit -n"),
        ("pytorch-2.13", "+store_timeout=2ms", 96, "limits.store_timeout", STORE_TIMEOUT),
        (
            "ncclx-2025",
            "+somaxconn=15+store_timeout=2.5s",
            64,
            "limits.store_timeout",
            "NCCL_TCPSTORE_IO_TIMEOUT",
        ),
        (
            "nccl-2.30.7",
            "+somaxconn=3+syn_retries=1+connect_retries=1",
            80,
            "limits.connect_retries",
            "NCCL_SOCKET_RETRY_CNT",
        ),
    ],
)
def test_runs_pass_below_and_fail_from_the_projected_size(
    plan: str, changes: str, n: int, key: str, setting: str
) -> None:
    result = project_on(CLUSTER + changes, plan, n)
    first = result.fails[0]
    assert (first.key, first.exact) == (key, True) and first.from_n <= n
    assert result.ok and result.plans[0].total_s > 0
    assert "fails" in [warning.code for warning in result.warnings]
    confirm(first, setting)


@pytest.mark.full
def test_the_command_of_a_failure_has_a_skew_that_fits_its_size() -> None:
    skew = LateRanks(late_s={63: 0.5})
    first = project_on(f"{CLUSTER}+nofile=50", "pytorch-2.13", 64, start_skew=skew).fails[0]
    failed = run_command(first.command)
    assert failed.spec is not None and failed.spec.start_skew == LateRanks(late_s={13: 0.5})
    confirm(first, "ulimit -n")


@pytest.mark.ci
def test_project_answers_where_an_old_release_gives_up() -> None:
    changes = "+somaxconn=1+release=5.15+syn_retries=1"
    (failure,) = project_on(CLUSTER + changes, "nccl-2.22.3", 32).fails
    assert "NCCL_SOCKET_RETRY_CNT" not in failure.setting
    assert run_command(failure.command, failure.from_n - 1).ok
    error = run_command(failure.command).error
    assert error is not None and "tcp_syn_retries" in (error.next or "")


@pytest.mark.ci
def test_a_layout_fails_from_a_multiple_of_its_unit() -> None:
    groups = parse_grouping("tp=12,dp=*")
    result = project_on(f"{CLUSTER}+nofile=62", "pytorch-2.13", 24, groups=groups)
    assert result.fails[0].from_n == 72
    assert "fails" not in [warning.code for warning in result.warnings]
    confirm(result.fails[0], "ulimit -n", unit=12)


def test_many_groups_exhaust_the_descriptors_of_ranks() -> None:
    groups = parse_grouping("megatron:tp=2,pp=2")
    first = project_on(f"{CLUSTER}+nofile=24", "pytorch-2.13", 8, groups=groups).fails[0]
    error = run_command(first.command).error
    assert "ranks" in first.what and error is not None and error.rank is not None
    assert "descriptors" in error.what


@pytest.mark.full
def test_the_meshes_of_gloo_exhaust_the_descriptors_of_ranks_before_the_store() -> None:
    groups = parse_grouping("megatron-0.19:tp=1,pp=1")
    first = project_on(f"{CLUSTER}+nofile=120", "pytorch-2.13", 8, groups=groups).fails[0]
    assert "ranks" in first.what and 8 < first.from_n < 120
    assert run_command(first.command, first.from_n * 8 // 10).ok
    error = run_command(first.command).error
    assert error is not None and error.rank is not None and "descriptors" in error.what


@pytest.mark.full
def test_an_overloaded_root_is_estimated_from_small_sizes() -> None:
    changes = "+somaxconn=256+syn_retries=1+connect_retries=0+between_hosts=1ms"
    failure, overflow = project_on(CLUSTER + changes, "nccl-2.30.7", 512).fails
    assert failure.key == "limits.connect_retries" and not failure.exact
    assert "overflows an `int`" in overflow.what  # this release has that limit on any cluster
    assert run_command(failure.command, failure.from_n * 2 // 3).ok
    assert not run_command(failure.command, failure.from_n * 3 // 2).ok


@pytest.mark.ci
def test_the_command_of_a_later_failure_lifts_the_earlier_limit() -> None:
    result = project_on(f"{CLUSTER}+nofile=12+store_timeout=2ms", "pytorch-2.13", 96)
    assert [failure.key for failure in result.fails[:2]] == [
        "limits.nofile",
        "limits.store_timeout",
    ]
    confirm(result.fails[1], STORE_TIMEOUT)


@pytest.mark.full
def test_the_command_states_a_default_that_the_cluster_leaves_open() -> None:
    first = project_on("ethernet-64", "pytorch-2.13", 16).fails[0]
    assert first.from_n == 1024
    confirm(first, "ulimit -n")


def test_limits_that_are_not_reached_change_no_event() -> None:
    command = f"emucoll run -np 24 --plan pytorch-2.13 --world virtual --cluster {CLUSTER}"
    command += "+store_read=none"  # no single wait for so quick a store lasts 2 ms
    free, limited = run_command(command), run_command(f"{command}+nofile=40+store_timeout=2ms")
    assert limited.ok and limited.total_s is not None and limited.total_s > 0.002
    assert limited.trace_hash == free.trace_hash


@pytest.mark.parametrize("plan", ["ncclx-2025", "ncclx-2026"])
def test_ncclx_waits_300_s_for_a_key_unless_the_cluster_says_otherwise(plan: str) -> None:
    command = f"emucoll run -np 8 --plan {plan} --world virtual --cluster {CLUSTER}"
    assert run_command(f"{command} --start-skew ranks:5=290s").ok
    error = run_command(f"{command} --start-skew ranks:5=310s").error
    assert (error.code, error.rank, error.phase) == ("limit-reached", 4, "bootstrap.get_key")
    assert "NCCL_TCPSTORE_IO_TIMEOUT" in error.next
    assert run_command(f"{command}+store_timeout=400s --start-skew ranks:5=310s").ok


def test_default_syn_retries_give_the_measured_times() -> None:
    assert syn_schedule(6, is_old_kernel=False) == (SYN_RETRIES_S, SYN_GIVE_UP_S)
    assert syn_schedule(6, is_old_kernel=True) == ((1, 3, 7, 15, 31, 63), 127)


@pytest.mark.parametrize(
    "change", ["nofile=0", "store_timeout=0s", "connect_retries=1.5", "syn_retries=128"]
)
def test_impossible_limit_is_a_usage_error(change: str) -> None:
    with pytest.raises(UsageError, match=change.partition("=")[0]):
        find_cluster(f"{CLUSTER}+{change}", 8)
