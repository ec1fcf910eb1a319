"""`emucoll.harness.api`: the commands as functions."""

import asyncio
from pathlib import Path
from typing import Any

import msgspec
import pytest

from emucoll.harness.api import UsageError, law, project, run, spec, specs
from emucoll.harness.results.codec import to_json
from tests.cli.in_process import in_process

SIZES = [2, 4, 8, 16, 32]


def test_how_a_metric_grows() -> None:
    """What there is none of does not grow; what no metric is called is a mistake."""
    simulated = {"world": "virtual", "cluster": "ethernet-64", "steps": 1}
    runs = [run(each) for each in specs(np=SIZES, formation="nccl-root", **simulated)]
    assert law("root.connections", runs).law == "n"
    assert law("store.requests", runs).law == "nothing"
    assert law("total_s", runs[:4]).law == law("total_s", []).law == "not enough evidence"
    with pytest.raises(UsageError, match="did you mean 'total_s'"):
        law("totals", runs)


@pytest.mark.ci
def test_where_an_event_loop_runs(tmp_path: Path) -> None:
    """As in a notebook: another thread has none."""
    wanted = spec(np=4, allgather="ring", out=tmp_path / "kept")

    async def cell() -> None:
        with pytest.raises(UsageError, match=r"await asyncio.to_thread\(run, …\)"):
            run(wanted)
        assert (await asyncio.to_thread(run, wanted)).ok

    asyncio.run(cell())
    assert (tmp_path / "kept" / "result.json").is_file()


@pytest.mark.full
def test_project_returns_what_the_command_prints(tmp_path: Path) -> None:
    stages: list[str] = []
    result = project(
        np=[8, 16],
        cluster="ethernet-64",
        plan=["pytorch-2.13", "ncclx"],
        groups="tp=4,dp=*",
        group_init="new_group",
        start_skew="uniform:1ms",
        nvls=False,
        draws=2,
        out=tmp_path,
        progress=lambda stage, _share, _detail: stages.append(stage),
    )
    assert (tmp_path / "result.json").read_bytes() == to_json(result)
    assert (tmp_path / "projection.html").is_file()
    assert set(stages) <= {"project"}
    flags = (
        "-np 8,16 --cluster ethernet-64 --plan pytorch-2.13,ncclx --groups tp=4,dp=* --group-init "
        "new_group --start-skew uniform:1ms --no-nvls --draws 2 --json"
    )
    printed = in_process("project", *flags.split(), "--out", tmp_path).document
    returned = msgspec.json.decode(to_json(result))
    assert printed | {"environment": None} == returned | {"environment": None}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"np": None}, "np is missing"),
        ({"cluster": "nowhere"}, "nowhere"),
        ({"plan": None}, "--plan is missing"),
        ({"np": []}, "-np"),
        ({"draws": "many"}, "--draws"),
        ({"start_skew": "late"}, "--start-skew"),
        ({"plans": "ncclx"}, "unknown option 'plans'"),
        ({"program": "mine:main"}, "unknown option 'program'"),
        ({"out": ""}, "--out is empty"),
    ],
    ids=str,
)
def test_project_refuses_missing_and_wrong_options(options: dict[str, Any], message: str) -> None:
    with pytest.raises(UsageError, match=message):
        project(**{"np": 8, "cluster": "ethernet-64", "plan": "ncclx"} | options)
