"""At 4,096 ranks, a full run in virtual time saves what the advice of `project` has promised."""

import pytest

from emucoll.harness.scaling.project.projection import project
from tests.agreement.advice import check_advice, parse_project

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]
JOBS = {
    # A queue of 4,096 holds 4,096 ranks, so this one is shorter.
    "accept queue": "--plan pytorch-2.13 --cluster h100-roce-16k+somaxconn=1024",
    "a root for every": "--plan nccl-2.27.7 --cluster h100-roce-16k",
    "stagger off": "--plan nccl-2.30.7 --cluster h100-roce-16k --uid-stagger-rate 1000",
    "stagger at": "--plan nccl-2.30.7 --cluster h100-roce-16k+somaxconn=1024 "
    "--uid-stagger-rate 1000",
    "by default": "--plan nccl-2.30.7 --cluster h100-roce-16k+somaxconn=1024 "
    "--uid-stagger-threshold 4096",
    "fewer roots": "--plan pytorch-2.13 --cluster h100-roce-16k --roots 1024",
    "upgrade": "--plan nccl-2.22.3 --cluster h100-roce-16k",
    "members": "--plan pytorch-2.13 --cluster h100-roce-16k --groups tp=8,cp=1,ep=1,dp=* "
    "--used-groups tp",
    "barrier": "--plan pytorch-2.13 --cluster h100-roce-16k --groups tp=8,dp=* --used-groups tp "
    "--group-barrier on --group-callers members",
    "new groups": "--plan pytorch-2.16 --cluster h100-roce-16k --groups tp=8,dp=* "
    "--group-init split_group",
    "new communicators": "--plan nccl-2.28.9 --cluster h100-roce-16k --groups tp=8,dp=* "
    "--group-init split",
    "split the groups": "--plan pytorch-2.13 --cluster h100-roce-16k+cpu.store_read=100us "
    "--groups tp=8,dp=*",
    "split the communicators": "--plan nccl-2.22.3 --cluster h100-roce-16k --groups tp=4,dp=* "
    "--group-init new",
    "merge the": "--plan pytorch-2.13 --cluster h100-roce-16k --groups megatron:tp=8,pp=16",
    "gloo": "--plan pytorch-2.13 --cluster h100-roce-16k --groups megatron-0.19:tp=8,pp=64 "
    "--used-groups tp",
}
"""The options of a job, by words of the advice that it provokes."""


@pytest.mark.full
def test_advice_keeps_its_promise() -> None:
    """The study `advice` runs all jobs. tests/agreement/test_advice.py has smaller ones."""
    check_advice(f"-np 4096 {JOBS['accept queue']}", "accept queue")


@pytest.mark.full
def test_the_default_queue_is_too_short_for_16384_ranks() -> None:
    spec = parse_project(
        "emucoll project --plan pytorch-2.13 -np 16384 --groups megatron:tp=8,pp=16 "
        "--cluster h100-roce-16k+somaxconn=4096 --draws 0"
    )
    assert any("net.core.somaxconn" in advice.setting for advice in project(spec).advice)
