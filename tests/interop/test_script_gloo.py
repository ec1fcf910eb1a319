"""A sampled run against the same script under the real torchrun, on gloo and without emucoll."""

import json
import math
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.interop.script_runs import SLOW_IMPORTS, Scripts, torch_environment, torchrun

pytestmark = [pytest.mark.full, pytest.mark.timeout(1200)]

SCRIPT = Path(__file__).with_name("checkpointing_script.py")
LAYOUTS = {
    "even": (1, "64x16", "16x64"),
    "uneven": (1, "53x16", "13x5", "3x40"),
    "replicated": (2, "64x16", "16x64", "19x7"),
}
"""The number of replicas, and the shapes of the weights."""
PARTS = {
    "gather_object": ["all_gather", "gather"],
    "scatter_object_list": ["broadcast", "scatter", "scatter"],
    "broadcast_object_list": ["broadcast", "broadcast"],
}
"""The collectives of tensors of which PyTorch makes those of objects."""
ITEM_BYTES = {"Byte": 1, "Float": 4, "Long": 8}
COMPARE = """
import pickle, sys
first, second = (pickle.load(open(f"{folder}/.metadata", "rb")) for folder in sys.argv[1:])
assert first.state_dict_metadata == second.state_dict_metadata
assert first.storage_data == second.storage_data and first.storage_data
assert first.planner_data == second.planner_data
"""


def run_with_torch(folder: Path, *arguments: object, **variables: str) -> None:
    environment = os.environ | torch_environment() | {"GLOO_SOCKET_IFNAME": "lo"} | variables
    command = list(map(str, arguments))
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-3000:]


def run_torchrun(folder: Path, nranks: int, layout: str) -> list[dict]:
    """Return each rank's trace. The checkpoint is in the folder `real`."""
    arguments = (*torchrun(nranks, SLOW_IMPORTS), SCRIPT, "real", *LAYOUTS[layout])
    variables = {"TORCH_FR_BUFFER_SIZE": "100", "TMPDIR": str(folder)}
    run_with_torch(folder, *arguments, **variables)
    return [json.loads((folder / f"real.{rank}.json").read_text()) for rank in range(nranks)]


def largest_bytes(entry: dict) -> int:
    """Return the size of a call's input or output, which may have a tensor for each rank."""
    items = max(sum(map(math.prod, entry[side])) for side in ("input_sizes", "output_sizes"))
    return items and items * ITEM_BYTES[entry["input_dtypes"][0]]


def assert_same_job(script: dict, traces: list[dict]) -> None:
    groups = {name: ranks for trace in traces for name, ranks in trace["groups"].items()}
    sizes = [kind["size"] for kind in script["groups"] for _ in range(kind["count"])]
    assert sizes == [len(groups[name]) for name in sorted(groups, key=int)]
    entries = iter(traces[0]["entries"])
    for call in script["collectives"]:
        names = PARTS.get(call["op"], [call["op"]])
        real = [next(entries) for _ in names]
        assert [entry["profiling_name"] for entry in real] == [f"gloo:{name}" for name in names]
        assert {len(groups[entry["process_group"][0]]) for entry in real} == {call["group_size"]}
        assert (call["calls"], call["bytes"]) == (1, max(map(largest_bytes, real))), call
        assert call["answer"] != "guessed", call
    assert next(entries, None) is None


@pytest.mark.parametrize(("nranks", "layout"), [(8, "uneven"), (16, "even"), (16, "replicated")])
def test_groups_collectives_and_metadata_are_those_of_gloo(
    nranks: int, layout: str, tmp_path: Path
) -> None:
    scripts = Scripts(tmp_path)
    traces = run_torchrun(scripts.folder, nranks, layout)
    # The metadata holds the folder's name, so all names have the same length.
    for folder, options in (("some", ()), ("gloo", ("--real", "all")))[: 2 if nranks == 8 else 1]:
        arguments = ("-np", nranks, "--script", SCRIPT, *options, "--", folder, *LAYOUTS[layout])
        document = scripts.command("run", *arguments).document
        assert document["error"] is None
        assert_same_job(document["script"], traces)
        run_with_torch(scripts.folder, sys.executable, "-c", COMPARE, "real", scripts.kept / folder)
        real_ranks = len(document["script"]["real_ranks"])
        assert real_ranks == nranks if options else real_ranks < 16
        print(f"\n{nranks} ranks, {layout}: {real_ranks} real ranks")
