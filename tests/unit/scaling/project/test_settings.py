"""The settings that `project` names, and the defaults that it shows. The expected values are those
in the sources of NCCL, torchcomms, Megatron and torchtitan.
"""

from functools import cache
from typing import Any

import numpy as np
import pytest

from emucoll.api import project
from emucoll.harness.report.html.sections import page_blocks
from emucoll.harness.report.model import Table
from emucoll.harness.report.terminal import text_lines
from emucoll.harness.scaling.estimate.projection import designs
from emucoll.harness.scaling.project.report import build_report
from emucoll.harness.scaling.project.schema import Failure, ProjectResult
from emucoll.harness.scaling.project.verdict import verdict

CLUSTER = "h100-roce-16k"
SHORT_QUEUE = "+somaxconn=1+syn_retries=1+connect_retries=0"


@pytest.fixture(autouse=True)
def _simulate_only_the_size_that_is_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(designs, "MIN_SIZES_TO_FIT", 1)


@cache
def projected(changes: str = "", **options: Any) -> ProjectResult:
    return project(**{"np": 16, "advice": False} | options, cluster=CLUSTER + changes, draws=0)


def limit_of(result: ProjectResult, words: str) -> Failure | None:
    return next((failure for failure in result.fails if words in failure.what), None)


def answer_of(result: ProjectResult) -> dict[str, str]:
    labels = {statement.label for statement in verdict(result)}
    return {
        label: " ".join(each.text for each in verdict(result) if each.label == label)
        for label in labels
    }


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(
    ("options", "version", "has_setting"),
    [
        ({"plan": "nccl-2.23.4"}, None, False),
        ({"plan": "nccl-2.24.3"}, None, True),
        ({"plan": "nccl-2.27.3+multiroot"}, None, True),
        ({"plan": "nccl-2.26"}, None, True),
        ({}, "2.27.3", True),
        ({"plan": "nccl-2.22.3"}, "2.27.3", False),
    ],
)
def test_a_release_has_its_own_retries_and_not_those_of_its_plan(
    options: dict[str, str], version: str | None, has_setting: bool
) -> None:
    changes = SHORT_QUEUE + (f"+nccl.version={version}" if version else "")
    failure = limit_of(projected(changes, np=64, **options), "give up connecting")
    assert ("NCCL_SOCKET_RETRY_CNT" in failure.setting) == has_setting


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("options", "setting", "default_s"),
    [
        ({"plan": "pytorch-2.13"}, "init_process_group", 600),
        ({"plan": "pytorch-2.13", "groups": "megatron:tp=2"}, "--distributed-timeout-minutes", 600),
        ({"plan": "pytorch-2.13", "groups": "torchtitan-0.4:tp=2"}, "init_timeout_seconds", 300),
        ({"plan": "ncclx-2025"}, "NCCL_TCPSTORE_IO_TIMEOUT", 300),
        ({"formation": "tcpstore"}, "NCCL_TCPSTORE_IO_TIMEOUT", 300),
    ],
)
def test_the_timeout_of_the_store_is_that_of_the_framework(
    options: dict[str, str], setting: str, default_s: int
) -> None:
    """All ranks wait for rank 0: for its unique id, or its predecessor for its address."""
    for late_s, fails in ((default_s - 1, False), (default_s + 1, True)):
        failure = limit_of(projected(start_skew=f"ranks:0={late_s}s", **options), "store times out")
        assert (failure is not None and failure.from_n <= 16) == fails
    assert setting in failure.setting


@pytest.mark.parametrize(("nofile", "needs_sysctl"), [(524_288, False), (1_048_576, True)])
def test_the_kernels_own_limit_on_open_files_comes_first(nofile: int, needs_sysctl: bool) -> None:
    result = projected(f"+nofile={nofile}", plan="pytorch-2.13")
    assert ("fs.nr_open" in limit_of(result, "store runs out").setting) == needs_sysctl
    assert "limit" not in answer_of(result), "it is far beyond this job"


def test_a_limit_near_the_job_is_part_of_the_answer() -> None:
    assert "ulimit" in answer_of(projected("+nofile=40", plan="pytorch-2.13"))["limit"]


@pytest.mark.parametrize(
    ("plan", "record_bytes"),
    [
        ("nccl-2.28.3", None),
        ("nccl-2.28.7", 2288),
        ("nccl-2.30.7", 2320),
        ("pytorch-2.13", 2300),
        ("ncclx-2025", None),
        ("ncclx-2026", 2320),
    ],
)
def test_the_two_way_ring_overflows_where_an_int_does(plan: str, record_bytes: int | None) -> None:
    failure = limit_of(projected(plan=plan), "overflows")
    if record_bytes is None:
        assert failure is None
        return
    last_slices = np.array([failure.from_n - 2, failure.from_n - 1], np.int32)
    assert (last_slices * np.int32(record_bytes) < 0).tolist() == [False, True]


@pytest.mark.parametrize(("record_bytes", "fails"), [(2_000_000, False), (2_200_000, True)])
def test_the_overflow_agrees_with_what_the_real_nccl_did(record_bytes: int, fails: bool) -> None:
    """NCCL 2.29.7 was run with 1,000 ranks and these records."""
    result = projected(np=1000, allgather="ring-bidir", record_bytes=record_bytes)
    assert ("overflows" in answer_of(result).get("FAILS", "")) == fails


def test_an_upgrade_names_the_wheels_of_both_cudas() -> None:
    (upgrade,) = (
        a for a in projected(plan="nccl-2.22.3", advice=True).advice if "upgr" in a.change
    )
    assert "nvidia-nccl-cu13==2.28.9" in upgrade.setting and "cu12" in upgrade.setting
    has_the_gains = projected(plan="nccl-2.28.7", np=64, advice=True)
    assert not any("upgrade" in advice.change for advice in has_the_gains.advice)


@pytest.mark.ci
def test_the_answer_names_the_gloo_groups_that_it_leaves_out() -> None:
    def left_out(groups: str) -> str:
        return answer_of(projected(plan="pytorch-2.13", groups=groups))["left out"]

    assert "--groups megatron-0.19:tp=2,pp=4." in left_out("megatron:tp=2,pp=4")
    for stated in ("megatron-0.19:tp=2", "megatron-0.19:tp=2,gloo=0", "megatron:tp=2,gloo=1"):
        assert "gloo" not in left_out(stated)


def test_the_answer_shows_the_defaults_that_the_user_has_not_replaced() -> None:
    job = {"plan": "pytorch-2.13", "groups": "tp=2,dp=*"}
    stated = {"start_skew": "uniform:1s", "ranks_per_host": 4, "used_groups": "tp"}
    assert len(projected(**job).assumptions) == 6
    changes = "+somaxconn=4096+nofile=4096+store_timeout=20min"
    assert projected(changes, **job, **stated).assumptions == []
    assert "somaxconn is 65,535" in answer_of(projected(**job))["assumes"]


def test_only_scripts_get_the_error_on_one_machine_beside_the_time() -> None:
    result = projected(plan="pytorch-2.13")
    error = f"{result.plans[0].held_out_error:.1%}"
    totals = build_report(result).sections[-1].blocks[0]
    assert error in text_lines(totals)[-1]
    assert error not in text_lines(totals, width=100)[-1]
    (on_page,) = page_blocks(totals)
    assert isinstance(on_page, Table) and error not in on_page.cells[0]
    assert "real clusters" in on_page.caption
