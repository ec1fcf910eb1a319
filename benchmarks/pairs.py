"""Runs the two sides of a benchmark, and collects their ratios."""

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from emucoll.compiling import ALWAYS_VARIABLE
from emucoll.harness.scaling.check.checkouts.core_swapping import rotate_cores

BUILD = Path("build/bench")
BASE = "0a02cfc7"
"""The commit with which emucoll's speed is compared. `make bench` unpacks it into BUILD."""
NO_WORSE = "<= 1.05"
"""The bound of a time or of memory, divided by that of BASE."""
_VIRTUAL = "--cluster h100-roce-98k"
_WARM_UPS = (
    "run -np 16 --plan nccl-2.22.3",
    f"project {_VIRTUAL} --plan ncclx-2025,nccl-2.22.3 -np 4096 --draws 0 --no-advice",
    f"project {_VIRTUAL} --plan pytorch-2.15 -np 1024 --draws 0 --groups tp=8,dp=*",
    f"run --world virtual {_VIRTUAL} -np 1024 --allgather recursive-doubling",
    f"run --world virtual {_VIRTUAL} -np 1024 --allgather bruck",
)


@dataclass
class Figure:
    """One line of the report."""

    name: str
    bound: str
    unit: str
    pairs: list[tuple[float, float]] = field(default_factory=list)

    def line(self) -> str:
        """Ours, theirs, and the ratio, as medians over the pairs."""
        ours, theirs = ([pair[side] for pair in self.pairs] for side in (0, 1))
        ratios = sorted(a / b for a, b in self.pairs)
        our, their = statistics.median(ours), statistics.median(theirs)
        return (
            f"{self.name:<62} {our:>12,.4g} {their:>12,.4g} "
            f"{self.unit:<14} {statistics.median(ratios):6.2f} ({ratios[0]:.2f}-{ratios[-1]:.2f})  "
            f"{self.bound}"
        )


def c_program(name: str, *arguments: object) -> dict[str, float]:
    """Run one C program, and return its figures."""
    return figures_of(str(BUILD / name), *map(str, arguments))


def figures_of(*command: str, commit: str | None = None) -> dict[str, float]:
    """Run a program, and return the `name=value` pairs that it prints."""
    output = subprocess.check_output(command, env=environment_of(commit), text=True)
    pairs = (word.split("=", 1) for word in output.split() if "=" in word)
    return {key: float(value) for key, value in pairs}


def emucoll(nranks: int, *arguments: object) -> dict:
    """Run `emucoll run` of this checkout, and return its result."""
    return command_of(None, "run", "-np", nranks, *arguments)


def environment_of(commit: str | None) -> dict[str, str]:
    """Return the environment in which Python imports a commit's emucoll, or this checkout's."""
    folder = Path() if commit is None else BUILD / commit
    return {**os.environ, "PYTHONPATH": str(folder.resolve())}


def side_by_side(*commands: tuple[str | None, Sequence[object]]) -> list[dict]:
    """Run commands at the same time, each of an earlier commit or with None of this checkout, and
    return their results. They exchange their cores, so that the drift of a shared machine's speed
    cancels out of the ratio of their CPU times.
    """
    with ExitStack() as open_files:
        files = [open_files.enter_context(tempfile.TemporaryFile()) for _ in commands]
        processes = [
            subprocess.Popen(
                [sys.executable, "-m", "emucoll", *map(str, arguments), "--json", "--quiet"],
                cwd=None if commit is None else BUILD / commit,
                env=environment_of(commit),
                stdout=file,
                stderr=subprocess.DEVNULL,  # the JSON has any error
            )
            for (commit, arguments), file in zip(commands, files, strict=True)
        ]
        if len(processes) > 1:
            rotate_cores(processes)
        results = []
        for process, file in zip(processes, files, strict=True):
            exit_code = process.wait()
            file.seek(0)
            if exit_code:
                raise SystemExit(f"{process.args} exited with {exit_code}: {file.read(2000)!r}")
            results.append(json.loads(file.read()))
    return results


def command_of(commit: str | None, *arguments: object) -> dict:
    """Run one command alone, and return its result with its `wall_s`."""
    began = time.monotonic()
    (result,) = side_by_side((commit, arguments))
    return result | {"wall_s": time.monotonic() - began}


def now_and_then(*arguments: object) -> list[dict]:
    """Run a command of this checkout, then the same of BASE, and return their results."""
    return [command_of(commit, *arguments) for commit in (None, BASE)]


def now_beside_then(*arguments: object) -> list[dict]:
    """Do the same side by side, for a command of which only CPU time or memory is compared."""
    return side_by_side((None, arguments), (BASE, arguments))


def compile_loops() -> None:
    """Let both sides compile all their loops, as they would have on any day but the first."""
    os.environ[ALWAYS_VARIABLE] = "1"
    for command in _WARM_UPS:
        now_and_then(*command.split())
    del os.environ[ALWAYS_VARIABLE]


Benchmarks = dict[Callable[..., object], list[Figure]]
"""Each function adds one pair to each of its figures."""
