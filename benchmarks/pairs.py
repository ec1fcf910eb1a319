"""Runs the two sides of a benchmark, and collects their ratios."""

import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from emucoll.compiling import ALWAYS_VARIABLE
from emucoll.harness.scaling.check.core_swapping import rotate_cores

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
    """Run `emucoll run`; its result."""
    return side_by_side(nranks, arguments)[0]


def side_by_side(nranks: int, *runs: Sequence[object]) -> list[dict]:
    """Run `emucoll run` with the arguments of each, at the same time, on cores that they exchange:
    their results.
    """
    command = [sys.executable, "-m", "emucoll.harness.cli.main", "run", "-np", str(nranks)]
    with ExitStack() as open_files:
        files = [open_files.enter_context(tempfile.TemporaryFile()) for _ in runs]
        processes = [
            subprocess.Popen([*command, "--json", "--quiet", *map(str, arguments)], stdout=file)
            for arguments, file in zip(runs, files, strict=True)
        ]
        rotate_cores(processes)
        results = []
        for process, file in zip(processes, files, strict=True):
            process.wait()
            file.seek(0)
            results.append(json.loads(file.read()))
    for result in results:
        if not result["ok"]:
            raise SystemExit(f"emucoll run -np {nranks} failed: {result['error']}")
    return results


def environment_of(commit: str | None) -> dict[str, str]:
    """Return the environment in which Python imports a commit's emucoll, or this checkout's."""
    folder = Path() if commit is None else BUILD / commit
    return {**os.environ, "PYTHONPATH": str(folder.resolve())}


def command_of(commit: str | None, *arguments: object) -> dict:
    """Run a command of an earlier commit, or with None of this checkout. Return its result, with
    the `wall_s` and `cpu_s` of all its processes.
    """
    folder = Path() if commit is None else BUILD / commit
    command = [sys.executable, "-m", "emucoll", *map(str, arguments), "--json", "--quiet"]
    environment = environment_of(commit)
    before = os.times()
    done = subprocess.run(command, cwd=folder, env=environment, check=True, capture_output=True)
    after = os.times()
    cpu_s = after.children_user + after.children_system
    cpu_s -= before.children_user + before.children_system
    return json.loads(done.stdout) | {"wall_s": after.elapsed - before.elapsed, "cpu_s": cpu_s}


def now_and_then(*arguments: object) -> tuple[dict, dict]:
    """Run a command of this checkout, then the same of BASE, and return their results."""
    return command_of(None, *arguments), command_of(BASE, *arguments)


def compile_loops() -> None:
    """Let both sides compile all their loops, as they would have on any day but the first."""
    os.environ[ALWAYS_VARIABLE] = "1"
    for command in _WARM_UPS:
        now_and_then(*command.split())
    del os.environ[ALWAYS_VARIABLE]


Benchmarks = dict[Callable[..., None], list[Figure]]
"""Each function adds one pair to each of its figures."""
