"""Seeded programs that mix several causes, to test what a profile promises.

The profile simulates at most 128 ranks and projects the target. The truth comes from the ordinary
simulator, which runs the target itself, once with the program and once with the blamed line deleted
from its source.
"""

import math
import random
import re
import sys
import time
import timeit
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

from emucoll import api
from emucoll.harness.scaling.profile.causes.run import follow_causes
from emucoll.harness.scaling.profile.conclusion import conclude
from emucoll.harness.scaling.profile.schema import Finding, ProfileResult
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.profiles.clusters import find_cluster

TARGET, MAX_SIZE, CLUSTER = 1024, 128, "h100-roce-98k"
_LOOP = re.compile(r"for pair in range\(int\(([\d.]+) .*\n.*")
_HEAD = """\
import threading
import time


def barrier(store, n, name):
    if store.add(name, 1) == n:
        store.set(f"{name}/go", "1")
    store.wait([f"{name}/go"])


def main(store, rank, n):
    store.set(f"address/{rank}", "10.0.0.1")
"""


def _causes(name: str, seconds: float) -> dict[str, list[str]]:
    """Return code that takes roughly `seconds` at the target. Lines to delete end in `# NAME`."""
    each_s, mark = seconds / TARGET, f"  # {name}"
    return {
        "chain": [
            f"for step in range({max(1, round(each_s / 300e-6))}):",
            "    if rank > 0:",
            f'        store.get(f"{name}/{{step}}/{{rank - 1}}"){mark}',
            f'    store.set(f"{name}/{{step}}/{{rank}}", "1")',
        ],
        "lock": [
            f'ticket = store.add("{name}", 1)',
            "if ticket > 1:",
            f'    store.wait([f"{name}/{{ticket}}"])',
            f"time.sleep({2 * each_s:.6f}){mark}",
            f'store.set(f"{name}/{{ticket + 1}}", "1")',
        ],
        "one rank sleeps": ["if rank == n // 2:", f"    time.sleep({each_s:.6f} * n){mark}"],
        "one rank computes": [
            "if rank == 0:",
            f"    for pair in range(int({16 * seconds:.2f} * n * n)):{mark}",
            f"        assert pair >= 0{mark}",
        ],
        "stagger": [f"time.sleep({each_s:.6f} * rank){mark}"],
        "pause": [f"time.sleep({seconds / 3:.3f}){mark}"],
        "thread": [
            f"def work_{name}():",
            f"    time.sleep({each_s:.6f} * n){mark}",
            f"thread = threading.Thread(target=work_{name})",
            "thread.start()",
            "thread.join()",
        ],
        "busy store": [
            f"for _ in range({max(1, round(each_s / 46e-6))}):",
            f'    store.get(f"address/{{rank}}"){mark}',
        ],
        "large value": [
            "if rank == 0:",
            f'    store.set("{name}", bytes({round(3e9 * each_s / TARGET)} * n))',
            f'store.get("{name}"){mark}',
        ],
    }


def source(seed: int) -> str:
    """Return a program with three causes, each of which may be followed by a barrier."""
    rng, lines = random.Random(seed), list[str]()
    for index, kind in enumerate(rng.sample(sorted(_causes("", 1.0)), 3)):
        name = f"cause_{index}"
        lines += _causes(name, rng.uniform(0.2, 0.8))[kind]
        if index == 2 or rng.random() < 0.6:
            lines.append(f'barrier(store, n, "after_{name}")')
    return _HEAD + "".join(f"    {line}\n" for line in lines)


def without(text: str, line: int) -> str:
    """Return the source with `pass` in place of the cause that a line belongs to."""
    lines = text.splitlines()
    mark = lines[line - 1].partition("  # ")[2]
    assert mark, f"the verdict blames line {line}, which is no planted cause:\n{text}"
    marked = [index for index, code in enumerate(lines) if code.endswith(f"# {mark}")]
    first = lines[marked[0]]
    lines[marked[0] : marked[-1] + 1] = [f"{first[: len(first) - len(first.lstrip())]}pass"]
    return "\n".join(lines) + "\n"


class Promise(NamedTuple):
    verdict: Finding
    real_s: float
    """What deleting the blamed line saves."""

    @property
    def is_computation(self) -> bool:
        return self.verdict.resource == "cpu"

    @property
    def ratio(self) -> float:
        assert self.verdict.saves_s
        return self.real_s / self.verdict.saves_s

    @property
    def is_kept(self) -> bool:
        return 0.5 <= self.ratio <= 2 if self.is_computation else 0.9 <= self.ratio <= 1.1


def _loop_s(iterations: int) -> float:
    """Return how long the planted loop really takes. Other load on the machine only adds to it."""
    namespace: dict[str, Any] = {"iterations": iterations}
    exec("def loop():\n for pair in range(iterations):\n  assert pair >= 0", namespace)
    return min(timeit.repeat(namespace["loop"], timer=time.thread_time, repeat=5, number=1))


def _total_s(text: str, loop_s: float, file: Path) -> float:
    """Simulate the target. A sleep stands for the loop, so that two runs differ by no noise."""
    file.write_text(_LOOP.sub(f"time.sleep({loop_s})", text))
    sys.path_importer_cache.pop(str(file.parent), None)
    spec = api.spec(np=TARGET, program=f"{file.stem}:main", world="virtual", cluster=CLUSTER)
    return api.run(spec).total_s or math.nan


def check_promise(seed: int, folder: Path) -> Promise:
    text, module = source(seed), f"mix_{seed}"
    (folder / f"{module}.py").write_text(text)
    with patch.object(sys, "path", [str(folder), *sys.path]):
        # The budget is ample, so that the answer does not depend on this machine's speed.
        spec = ProfileSpec(
            n=(8, 16), target=TARGET, program=f"{module}:main", budget_s=3600, max_np=MAX_SIZE
        )
        result = ProfileResult(ok=False, spec=spec)
        costs = follow_causes(result, spec, find_cluster(CLUSTER, TARGET), lambda *_: None)
        conclude(result, costs)
        assert result.verdict is not None, result.error
        fixed = without(text, int(str(result.verdict.location).rpartition(":")[2]))
        loop_s = _loop_s(int(float(loop[1]) * TARGET**2)) if (loop := _LOOP.search(text)) else 0.0
        real_s = _total_s(text, loop_s, folder / f"{module}_whole.py")
        real_s -= _total_s(fixed, loop_s, folder / f"{module}_fixed.py")
    return Promise(result.verdict, real_s)
