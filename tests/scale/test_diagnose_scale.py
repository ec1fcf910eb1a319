"""The lab's scores, and the time and memory in which the logs of all ranks are read."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from emucoll.harness.diagnosis.lab.schema import LabSpec
from emucoll.harness.diagnosis.lab.score import run_lab
from tests.agreement.commands import emucoll_run

pytestmark = [pytest.mark.ci, pytest.mark.timeout(3000)]


@pytest.mark.full
@pytest.mark.parametrize("sizes", [(64,), LabSpec().n], ids=["64", "64-4096"])
def test_each_kind_of_scripted_hang_is_diagnosed(sizes: tuple[int, ...]) -> None:
    """These are the first samples of the study `diagnose-scripted`."""
    spec = LabSpec(seeds=13, n=sizes)
    whole, damaged, healthy = (each.outcomes for each in run_lab(spec).scores)
    assert (whole["right"], damaged["wrong"], healthy["right"]) == (spec.seeds, 0, spec.seeds)


def cpu_s_to_diagnose(path: Path) -> float:
    command = [sys.executable, "-m", "emucoll", "diagnose", str(path), "--json", "--quiet"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        (culprit,) = json.load(process.stdout)["culprits"]
        _, _, usage = os.wait4(process.pid, 0)
    assert (culprit["kind"], culprit["ranks"]) == ("late", [777])
    assert usage.ru_maxrss << 10 < 2 << 30
    cpu_s = usage.ru_utime + usage.ru_stime
    print(f"{path.parent.name} {path.name}: {cpu_s:.1f} s, {usage.ru_maxrss >> 10} MiB")
    return cpu_s


def assert_reading_is_linear(nranks: int, folder: Path) -> None:
    """Ten times the ranks take about ten times as long, in one file and in a file each."""
    flags = "--plan nccl-2.32.7+multiroot --world virtual --cluster h100-roce-98k"
    flags += " --start-skew ranks:777=60s"
    seconds = []
    for n in (nranks // 10, nranks):
        job = folder / str(n)
        assert emucoll_run("-np", n, *flags.split(), "--leave", job, timeout_s=1500).ok
        with (job / "one.log").open("wb") as joined:
            joined.writelines(each.read_bytes() for each in (job / "logs").iterdir())
        seconds.append([cpu_s_to_diagnose(job / name) for name in ("logs", "one.log")])
    assert all(many < 13 * few for few, many in zip(*seconds, strict=True))


@pytest.mark.full
def test_reading_logs_takes_linear_time(tmp_path: Path) -> None:
    """The study `largest-jobs` does the same with 98,304 ranks."""
    assert_reading_is_linear(16_384, tmp_path)
