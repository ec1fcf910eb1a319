"""Small scripts, broken and correct, under the real torchrun with gloo and under emucoll."""

import os
import socket
import subprocess
from pathlib import Path

import pytest

from tests.interop.script_runs import Scripts, torch_environment, torchrun

pytestmark = [pytest.mark.full, pytest.mark.timeout(300)]

NRANKS = 3
# The ranks import PyTorch at different speeds, so they meet before the short timeout begins.
IMPORTS = """\
import os, time, torch, torch.distributed as dist
from datetime import timedelta
rank, n, ones = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), torch.ones
after, before, timeout = (rank + 1) % n, (rank - 1) % n, timedelta(seconds=8)
store = dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
store.set(f"here/{rank}", "")
store.wait([f"here/{other}" for other in range(n)])
store.set_timeout(timeout)
"""
START = 'dist.init_process_group("gloo", timeout=timeout)\n'
END = "\ndist.barrier()\ndist.destroy_process_group()\n"
PAIRS = {
    "data type": ("dist.all_reduce(ones(2, dtype=torch.{}))", "int16", "int8"),
    "bitwise": ("dist.all_reduce(ones(2).{}(), dist.ReduceOp.BAND)", "float", "int"),
    "average": ("dist.all_reduce(ones(2).{}(), dist.ReduceOp.AVG)", "int", "double"),
    "root": ("dist.broadcast(ones(1), {})", "n", "n - 1"),
    "list of outputs": ("dist.all_gather([ones(1) for _ in range({})], ones(1))", "2", "n"),
    "shape of outputs": ("dist.all_gather([ones({}) for _ in range(n)], ones(6))", "2, 3", "6"),
    "type of output": ("dist.all_gather_single(ones(n).{}(), ones(1))", "long", "float"),
    "shape of a scattered sum": ("dist.reduce_scatter_tensor(ones({}), ones(n, 3))", "3", "1, 3"),
    "complex numbers": ("dist.reduce(ones(2).cfloat(), 0, dist.ReduceOp.{})", "MAX", "SUM"),
    "order of a set": (
        "for name in {}('x' * size for size in range(1, 21)):\n"
        "    dist.all_reduce(ones(len(name)))",
        *("set", "sorted"),
    ),
    "strides": ("dist.all_to_all_single(ones(n), ones(n, n)[{}])", ":, 0", "0"),
    "sum of splits": ("dist.all_to_all_single(ones(n), ones({}), [1] * n, [1] * n)", "n + 1", "n"),
    "splits of two ranks": (
        "got = [{} for _ in range(n)]\n"
        "dist.all_to_all_single(ones(sum(got)), ones(6), got, [1, 2, 3])",
        *("1", "rank + 1"),
    ),
    "size of a message": (
        "dist.recv(ones({}), 0) if rank == 1 else rank or dist.send(ones(4), 1)",
        *("3", "5"),
    ),
    "tags": ("dist.recv(ones(1), 0, tag={}) if rank == 1 else rank or dist.send(ones(1), 1)", 7, 0),
    "ring of sends": (
        "work = dist.{}(ones(1), after)\ndist.recv(ones(1), before)\nwork and work.wait()",
        *("send", "isend"),
    ),
    "names of groups": (
        "if {}: dist.new_group([0, 1], timeout)\ndist.barrier(dist.new_group(timeout=timeout))",
        *("rank < 2", "True"),
    ),
    "size of a value": ("store.set('key', 'x' * ({} << 20))\nstore.get('key')", 9, 7),
    "late rank": ("rank or time.sleep({})\ndist.barrier()", 16, 1),
    "late key": (
        "if rank == 0:\n    time.sleep({})\n    store.set('key', '')\nstore.get('key')",
        *(16, 1),
    ),
    "caught timeout": (
        "if rank == 0:\n    time.sleep(3)\n    store.set('key', '')\n"
        "for _ in range({}):\n    try:\n        store.wait(['key'], timedelta(seconds=1))\n"
        "        break\n    except RuntimeError:\n        pass\nelse:\n    raise SystemExit(1)",
        *(1, 20),
    ),
    "port of the store": (
        f"os.environ['MASTER_PORT'] = os.environ['{{}}']\n{START}",
        *("UNUSED_PORT", "MASTER_PORT"),
    ),
    "server of a store": (
        "dist.TCPStore('127.0.0.1', int(os.environ['{}']), None, {}, timeout, False)",
        *(("UNUSED_PORT", False), ("MASTER_PORT", "rank == 0")),
    ),
}
"""A script with a gap, and what makes it broken and correct."""
NEED_OWN_JOB = ("order of a set", "port of the store", "server of a store")
"""These need a hash seed for each rank, or change how the job starts."""


def fill(name: str, is_broken: bool) -> str:
    template, broken, correct = PAIRS[name]
    gap = broken if is_broken else correct
    body = template.format(*gap) if isinstance(gap, tuple) else template.format(gap)
    return body.replace("'key'", repr(name))


SCRIPTS = {(name, True): fill(name, True) for name in PAIRS}
SCRIPTS |= {(name, False): fill(name, False) for name in NEED_OWN_JOB}
SCRIPTS["all others", False] = "\ndist.barrier()\n".join(
    fill(name, False) for name in PAIRS if name not in NEED_OWN_JOB
)


def run_under_torchrun(
    folder: Path, script: str, unused_port: int = 0, nranks: int = NRANKS, forks: bool = True
) -> subprocess.CompletedProcess[str]:
    command = [*torchrun(nranks, ["torch"] * forks), script]
    variables = {"GLOO_SOCKET_IFNAME": "lo", "TMPDIR": str(folder), "UNUSED_PORT": str(unused_port)}
    environment = os.environ | torch_environment() | variables
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)


@pytest.mark.parametrize(("name", "is_broken"), SCRIPTS)
def test_the_outcome_is_that_of_torchrun(name: str, is_broken: bool, tmp_path: Path) -> None:
    scripts, body = Scripts(tmp_path), SCRIPTS[name, is_broken]
    script = scripts.write(
        body + END, preamble=IMPORTS + START * ("init_process_group" not in body)
    )
    with socket.socket() as unused:  # it holds the port, and refuses connections
        unused.bind(("127.0.0.1", 0))
        port = unused.getsockname()[1]
        real = run_under_torchrun(scripts.folder, script, port, forks=name not in NEED_OWN_JOB)
    assert (real.returncode != 0) == ("ChildFailedError" in real.stderr) == is_broken, real.stderr
    environment = torch_environment() | {"UNUSED_PORT": str(port)}
    ended = scripts.command("run", "-np", NRANKS, "--script", script, env=environment)
    assert ended.exit_code == is_broken, ended.document["error"]


def test_gloo_divides_the_bytes_of_an_all_to_all(tmp_path: Path) -> None:
    """It does so up to PyTorch 2.15, and refuses the call since."""
    body = """
        sent = torch.arange(12, dtype=torch.uint8) + 100 * rank
        dist.all_to_all_single(got := ones(3).int(), sent.view(torch.int32))
        expected = [100 * source + 6 * rank + i for source in (0, 1) for i in range(6)]
        assert got.view(torch.uint8).tolist() == expected
        with unittest.TestCase().assertRaises(RuntimeError):
            dist.all_to_all_single(ones(3).char(), ones(3).char())
        dist.destroy_process_group()
    """
    scripts = Scripts(tmp_path)
    script = scripts.write(body, preamble=f"import unittest\n{IMPORTS}{START}")
    real = run_under_torchrun(scripts.folder, script, nranks=2)
    error = scripts.command("run", "-np", 2, "--script", script).document["error"]
    refusal = "dim 0 does not divide equally"
    if real.returncode == 0:
        assert error is None
    else:
        assert refusal in real.stderr and refusal in error["what"]
