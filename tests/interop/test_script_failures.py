"""Scripts that fail or cannot be emulated: whose fault it is, and that nothing is left behind."""

import signal
from pathlib import Path

import pytest

from tests.cli.command import send
from tests.interop.script_runs import Scripts

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]

GUESS = "import random; dist.all_reduce(x := torch.tensor(random.random(), device='cuda'))\n"
LAUNCHER = """
import os, torch, torch.distributed as dist
def work(index):
    dist.init_process_group("nccl")
if __name__ == "__main__":
    {}
"""
FAILURES = {
    "exception": ("assert rank == 0, 'oops'", 1, "rank-raised", ["train.py:4", "oops"]),
    "exit status": ("raise SystemExit(3)", 1, "rank-raised", ["sys.exit(3)"]),
    "exception after a guess": (GUESS + "1 / (x.item() < 0)", 4, "undecided", ["train.py:5"]),
    "exception after an unread guess": (GUESS + "1 / 0", 1, "rank-raised", ["train.py:5"]),
    "index from a guess": (GUESS + "torch.ones(2).cuda()[x.long()[None]]", 4, "undecided", []),
    "missing package": ("import flash_attn_of_mine", 2, "import-failed", ["flash_attn_of_mine"]),
    "graph": ("torch.cuda.CUDAGraph()", 2, "cannot-emulate", ["train.py:4", "CUDA graph"]),
    "input": ("input('go?')", 2, "cannot-emulate", ["waits for input"]),
    "huge tensor": ("torch.ones(2**45)", 2, "does-not-fit", ["train.py:4"]),
    "crash": ("import ctypes; ctypes.string_at(0)", 3, "process-lost", ["SIGSEGV", "train.py:4"]),
    "abort": ("os.abort()", 4, "undecided", ["SIGABRT", "train.py:4"]),
    "other collective": (
        """
        if rank == 0:
            dist.barrier()
        else:
            dist.all_reduce(torch.ones(1, device="cuda"))
        """,
        *(1, "collective-mismatch", ["train.py:5", "train.py:7"]),
    ),
    "other size": (
        "dist.all_reduce(torch.ones(2 + (rank > 0), device='cuda'))",
        *(1, "collective-mismatch", ["2 × float32", "3 × float32"]),
    ),
    "rank 0 alone": ("rank or dist.barrier()", 1, "collective-mismatch", ["train.py:4"]),
    "groups in another order": (
        """
        groups = [dist.new_group(), dist.new_group()]
        if rank == 0:
            dist.barrier(groups[0])
        dist.barrier(groups[1])
        dist.barrier(groups[0])
        """,
        *(1, "hang", ["train.py:6", "train.py:7"]),
    ),
    "key that no real rank sets": (
        "dist.distributed_c10d._get_default_store().get('never')",
        *(4, "undecided", ["never"]),
    ),
}


@pytest.mark.parametrize("name", FAILURES)
def test_a_failure_names_its_cause(name: str, tmp_path: Path) -> None:
    body, exit_code, code, words = FAILURES[name]
    ended = Scripts(tmp_path).run(body)
    assert (ended.exit_code, ended.error["code"]) == (exit_code, code), ended.error
    assert all(word in ended.error["what"] for word in words), ended.error["what"]


@pytest.mark.parametrize("name", ["other collective", "rank 0 alone"])
def test_ranks_on_gloo_that_disagree_are_named(name: str, tmp_path: Path) -> None:
    body, _, code, words = FAILURES[name]
    ended = Scripts(tmp_path).run(body, "--real", "all", np=2)
    assert (ended.exit_code, ended.error["code"]) == (1, code), ended.error
    assert all(word in ended.error["what"] for word in words)


@pytest.mark.parametrize(
    "launch",
    [
        "torch.multiprocessing.spawn(work, nprocs=2)",
        "(child := torch.multiprocessing.Process(target=work, args=(0,))).start(); child.join()",
        "import subprocess, sys; subprocess.run([sys.executable, '-c', 'pass'])",
    ],
)
def test_a_launcher_is_refused(launch: str, tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    name = scripts.write(LAUNCHER.format(launch), preamble="")
    ended = scripts.command("run", "-np", 64, "--script", name)
    assert (ended.exit_code, ended.error["code"]) == (2, "cannot-emulate")


def test_processes_of_the_script_are_ended(tmp_path: Path) -> None:
    body = """
        import subprocess, sys
        command = [sys.executable, "-c", "import signal; signal.pause()"]
        subprocess.Popen(command, start_new_session=True)
    """
    assert "script-processes" in Scripts(tmp_path).run(body).warnings


def test_a_script_that_never_ends_meets_the_deadline(tmp_path: Path) -> None:
    ended = Scripts(tmp_path).run("while True: pass", "--deadline", "20s")
    assert (ended.exit_code, ended.error["code"]) == (3, "deadline")
    assert "train.py:4" in ended.error["evidence"]


def test_a_rank_is_stopped_before_it_exhausts_the_memory(tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    name = scripts.write("hoard = [b'x' * 2**20 for _ in range(4000 * (rank == 0))]")
    ulimit = ("bash", "-c", 'ulimit -m 1000000; exec "$@"', "-")
    ended = scripts.command("run", "-np", 64, "--script", name, prefix=ulimit)
    assert (ended.exit_code, ended.error["code"], ended.error["rank"]) == (2, "does-not-fit", 0)
    assert "train.py:4" in ended.error["what"]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_nothing_is_left_after_a_signal(number: signal.Signals, tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    name = scripts.write("print('started')\nwhile True: pass")
    environment = scripts.environment() | {"PYTHONHASHSEED": "random"}  # two fork servers
    popen = {"cwd": scripts.folder, "env": environment}
    with scripts.commands.start("run", "-np", 64, "--script", name, **popen) as running:
        running.until(lambda: running.err.count("started") == 3)
        send(running.process.pid, number)
        assert running.process.wait(60) == (130 if number == signal.SIGINT else -number)
        running.nothing_left(within_s=30)
