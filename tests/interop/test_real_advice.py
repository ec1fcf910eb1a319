"""The advice and the limits of `project`, followed with the real PyTorch, Megatron Core and
torchtitan on gloo.
"""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from emucoll.api import project
from emucoll.harness.scaling.project.schema import Advice
from tests.agreement.advice import parse_project
from tests.interop.fetch import FetchError, fetch_framework, fetch_torch
from tests.private_network import private_network

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]

SCRIPT = Path(__file__).with_name("followed_advice.py")
NRANKS = 4
CLUSTER = "h100-roce-16k+pytorch.new_group=10ms"
"""Its calls of new_group are so slow that a small job gets the advice about them."""
HANG_S = 4
"""How long a rank waits in a job that is expected to hang."""
UNEVEN = {"a": [[0, 1]], "b": [[1, 2]]}
EVEN = {"a": [[0, 1]], "b": [[2, 3]], "c": [[0, 2], [1, 3]]}


def run_python(*arguments: object, prefix: tuple[str, ...] = ()) -> subprocess.CompletedProcess:
    try:
        environment = os.environ | {"PYTHONPATH": str(fetch_torch()), "GLOO_SOCKET_IFNAME": "lo"}
    except FetchError as error:
        pytest.skip(str(error))
    command = [*prefix, sys.executable, *map(str, arguments)]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


def real_job(groups: str | dict, *changes: str, **fields: Any) -> dict[str, Any]:
    """Return a job for the script. `groups` is a layout, or the content of a file of groups."""
    job = {"nranks": NRANKS, "timeout_s": 300, "changes": changes, "environment": {}}
    if isinstance(groups, dict):
        listed = [ranks for kind in groups.values() for ranks in kind]
        return job | {"module": None, "groups": listed} | fields
    release, _, sizes = groups.partition(":")
    try:
        module = str(fetch_framework(release))
    except FetchError as error:
        pytest.skip(str(error))
    degrees = {name: int(size) for name, size in (each.split("=") for each in sizes.split(","))}
    return job | {"module": module, "sizes": degrees, "groups": []} | fields


def run_jobs(*jobs: dict[str, Any]) -> list[list[dict[str, Any]]]:
    done = run_python(SCRIPT, json.dumps(jobs))
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def advice_for(groups: str, change: str, **options: Any) -> Advice | None:
    options = {"cluster": CLUSTER, "plan": "pytorch-2.13"} | options
    result = project(np=NRANKS, groups=groups, draws=0, **options)
    return next((advice for advice in result.advice if change in advice.change), None)


def errors_of(ranks: list[dict[str, Any]]) -> list[str]:
    return [rank["error"] for rank in ranks if "error" in rank]


@pytest.mark.full
def test_only_members_call_where_the_real_job_does_not_hang(tmp_path: Path) -> None:
    layouts = ["megatron-0.19:tp=2", "megatron-0.19:tp=2,pp=2", "torchtitan-0.4:tp=2,pp=2"]
    names = list(layouts)
    for name, groups in (("even", EVEN), ("uneven", UNEVEN)):
        names.append(str(tmp_path / f"{name}.json"))
        Path(names[-1]).write_text(json.dumps(groups))
    is_advised = [advice_for(name, "only a group's members") is not None for name in names]
    assert is_advised == [True, False, True, True, False]

    jobs = [
        real_job(groups, "members", **({} if advised else {"timeout_s": HANG_S}))
        for groups, advised in zip([*layouts, EVEN, UNEVEN], is_advised, strict=True)
    ]
    for name, advised, ranks in zip(names, is_advised, run_jobs(*jobs), strict=True):
        errors = errors_of(ranks)
        assert errors == [] if advised else any("wait timeout" in error for error in errors), name
        forced = project(
            np=NRANKS, cluster=CLUSTER, plan="pytorch-2.13", groups=name, draws=0, advice=False,
            group_callers="members",
        )  # fmt: skip
        assert any(warning.code == "group-names-differ" for warning in forced.warnings) != advised


@pytest.mark.full
def test_changes_to_the_groups_remove_what_they_promise() -> None:
    megatron, torchtitan = "megatron-0.19:tp=2,pp=2", "torchtitan-0.4:tp=2,pp=2"
    results = run_jobs(
        real_job(megatron, "reuse"),
        real_job(torchtitan, "reuse"),
        real_job("megatron-0.19:tp=2", "members", "reuse"),
        real_job("megatron-0.19:tp=2", environment={"TORCH_DIST_INIT_BARRIER": "1"}),
        real_job("megatron-0.19:tp=2,gloo=0"),
    )
    assert [errors_of(ranks) for ranks in results] == [[]] * len(results)
    *merged, _, with_barriers, without_gloo = (ranks[0] for ranks in results)

    for layout, real in zip((megatron, torchtitan), merged, strict=True):
        advice = advice_for(layout, "merge", cluster="h100-roce-16k")
        assert advice is not None
        assert len(parse_project(advice.command).used_groups or ()) == real["communicators"]
    assert with_barriers["barriers"] > 0 and without_gloo["barriers"] == 0
    assert with_barriers["gloo_groups"] == 3 and without_gloo["gloo_groups"] == 0


_SHOW_QUEUE = """
import subprocess, torch.distributed
open("/proc/sys/net/core/somaxconn", "w").write("98304")
store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True)
subprocess.run(["ss", "--listening", "--tcp", "--no-header"], check=True)
"""


@pytest.mark.full
def test_the_real_store_takes_the_whole_queue_that_is_advised() -> None:
    done = run_python("-c", _SHOW_QUEUE, prefix=private_network())
    assert done.returncode == 0, done.stderr
    _, _, queue, *_ = done.stdout.split()
    assert queue == "98304"


_WAIT_FOR_KEY = """
import datetime, torch.distributed as dist
dist.init_process_group(
    "gloo", "tcp://127.0.0.1:29500", datetime.timedelta(seconds=77), world_size=1, rank=0
)
print(dist.distributed_c10d._get_default_store().timeout.total_seconds())
"""


@pytest.mark.full
def test_the_named_timeouts_are_those_of_the_store_and_the_rendezvous() -> None:
    assert run_python("-c", _WAIT_FOR_KEY, prefix=private_network()).stdout.split()[-1] == "77.0"
    # The second host never comes.
    torchrun = ("-m", "torch.distributed.run", "--nnodes=2", "--master-addr=127.0.0.1")
    done = run_python(
        *torchrun, "--rdzv-conf", "timeout=1", "--no-python", "true", prefix=private_network()
    )
    assert done.returncode != 0 and "1/2 clients joined" in done.stderr
