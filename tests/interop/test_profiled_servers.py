"""`emucoll profile` sees what NVIDIA's root and PyTorch's store take, and in which functions."""

import json
import os
from pathlib import Path

import pytest

from emucoll.harness.scaling.profile.samplers import Perf
from tests.cli.command import Commands
from tests.interop.fetch import FetchError, fetch_nccl, fetch_torch

pytestmark = [
    pytest.mark.full,
    pytest.mark.timeout(900),
    pytest.mark.skipif(Perf.find() is None, reason="perf is missing"),
]


@pytest.mark.parametrize(
    ("role", "plan", "function"),
    [("root", "nccl-2.28.9", "bootstrapRoot (libnccl"), ("store", "ncclx", "(libtorch")],
)
def test_a_real_server(tmp_path: Path, role: str, plan: str, function: str) -> None:
    environment = {}
    try:
        if role == "root":
            server = ("--root", f"libnccl:{fetch_nccl('2.28.9')}")
        else:
            server = ("--store", "torch")
            known = filter(None, [str(fetch_torch()), os.environ.get("PYTHONPATH")])
            environment["PYTHONPATH"] = os.pathsep.join(known)
    except FetchError as error:
        pytest.skip(str(error))
    with Commands(tmp_path).start(
        "profile", "--plan", plan, *server, "-np", "32,64,128,256,512", "--target", 1024,
        "--steps", 2, "--repeat", 1, "--out", tmp_path / "kept", "--json", env=environment,
    ) as running:  # fmt: skip
        document = running.end(within_s=800).document
    assert document["ok"]
    assert "not-sampled" not in [each["code"] for each in document["warnings"]]
    [took] = [
        each
        for each in document["figures"]
        if (each["entity"], each["resource"], each["phase"]) == (role, "cpu", "serve")
        and each["kind"] == "measured"
    ]
    assert min(took["values"]) > 0
    sampled = json.loads((tmp_path / "kept" / "samples.json").read_bytes())["sampled"]
    largest = next(each for each in sampled if (each["role"], each["n"]) == (role, 512))
    seen = sum(
        count
        for stack, count in zip(largest["stacks"], largest["counts"], strict=True)
        if any(function in frame for frame in stack)
    )
    assert seen > sum(largest["counts"]) * 0.9
