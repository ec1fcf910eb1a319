"""A launcher's own error is not a rank's, and its report of an exit names the host."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.unit.diagnosis.diagnose.stderr_lines import blamed, diagnose_lines, in_world, traceback

CLEANUP = "srun: Terminating StepId=9.0\nsrun: error: n0: task 0: Terminated"
OLD_NCCL = "raise ImportError('/x/libtorch_cuda.so: undefined symbol: ncclCommShrink')"
CHAINED = "try:\n    import absent\nexcept ImportError:\n    raise OSError('no libcudnn.so.9')"


def task_exit(task: int) -> str:
    return f"srun: error: n{task}: task {task}: Exited with exit code 1"


def stderr_of(command: str, torch_source: str, folder: Path) -> str:
    """Return what Python prints when a command runs with a broken package `torch`."""
    folder = folder / ".environment" / "bin"
    (folder / "torch").mkdir(parents=True)
    (folder / "torch" / "__init__.py").write_text(torch_source)
    for name in ("torchrun", "deepspeed", "train"):
        (folder / name).write_text("from torch import main\nmain()")
    arguments = [sys.executable, "-S", *command.split()]
    return subprocess.run(arguments, cwd=folder, capture_output=True, text=True, check=False).stderr


@pytest.mark.parametrize(
    ("command", "source", "words"),
    [
        ("torchrun", OLD_NCCL, "older than PyTorch needs"),
        ("torchrun", CHAINED, "libcudnn"),
        ("deepspeed", "", "cannot import name"),
        ("-m torch.distributed.run", OLD_NCCL, "ncclCommShrink"),
    ],
)
def test_a_launcher_that_fails_in_its_imports(
    command: str, source: str, words: str, tmp_path: Path
) -> None:
    result = diagnose_lines(tmp_path, stderr_of(command, source, tmp_path), task_exit(1), CLEANUP)
    assert (blamed(result), result.victims, result.culprits[0].hosts) == (("crash", []), [], ["n1"])
    assert "before it started any rank" in result.summary
    assert words in result.summary


@pytest.mark.parametrize(
    ("labels", "hosts"), [(["", ""], ["n1", "n2"]), (["2: "], ["n2"]), ([""], [])]
)
def test_the_hosts_of_launchers_if_two_tasks_exit(
    labels: list[str], hosts: list[str], tmp_path: Path
) -> None:
    lines = stderr_of("torchrun", OLD_NCCL, tmp_path).splitlines()
    interleaved = (label + line for line in lines for label in labels)
    (culprit,) = diagnose_lines(tmp_path, interleaved, task_exit(1), task_exit(2)).culprits
    assert (culprit.ranks, culprit.hosts, culprit.certain) == ([], hosts, bool(hosts))


def test_a_task_without_a_launcher_is_a_rank(tmp_path: Path) -> None:
    result = diagnose_lines(tmp_path, stderr_of("train", OLD_NCCL, tmp_path), task_exit(1), CLEANUP)
    assert blamed(result) == ("crash", [1])


def test_a_launcher_that_fails_later_may_have_started_ranks(tmp_path: Path) -> None:
    result = diagnose_lines(tmp_path, stderr_of("torchrun", "def main(): 1 / 0", tmp_path))
    assert "ZeroDivisionError" in result.summary
    assert "before it started" not in result.summary


@pytest.mark.parametrize("host", ["x3c0s2.hsn.example", "alpha"])
@pytest.mark.parametrize(
    ("output", "ending", "outcome"),
    [
        (in_world(5, "Heartbeat monitor timed out!"), "died from signal 6 and dumped core", "hang"),
        ("", "died from signal 11", "crash"),
        (traceback(None, "KeyError: 1"), "exited with code 1", "crash"),
    ],
)
def test_pals_names_the_rank_and_its_host(
    host: str, output: str, ending: str, outcome: str, tmp_path: Path
) -> None:
    cleanup = "x3c0s1.hsn.example: rank 0 died from signal 15"
    result = diagnose_lines(tmp_path, output, f"{host}: rank 5 {ending}", cleanup)
    assert (blamed(result), result.culprits[0].hosts) == ((outcome, [5]), [host])
