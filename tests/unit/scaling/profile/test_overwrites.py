"""Which shared keys are mistakes. Each program is simulated in small jobs and in one larger job."""

import sys
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from textwrap import indent
from typing import TypeAlias

import msgspec
import pytest

from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.simulation.run import prepare
from emucoll.harness.runtime.simulation.simulator import VirtualRun
from emucoll.harness.scaling.estimate.recording import key_writes
from emucoll.harness.scaling.estimate.recording.key_writes import (
    Collision,
    CollisionLog,
    KeyHabits,
    SmallJobLog,
)
from emucoll.harness.scaling.estimate.recording.users_lines import Line
from emucoll.harness.scaling.profile.causes.measure import overwrites
from emucoll.harness.scaling.profile.causes.measure.overwrites import KeyJudge
from emucoll.harness.spec.program import ProgramWorkload
from emucoll.harness.spec.run import Spec

Judge: TypeAlias = Callable[[str], tuple[RunError | None, list[str]]]
_NUMBERS = count()
HEADER = """
import time
from concurrent.futures import ThreadPoolExecutor
from emucoll.programs.store import PrefixStore

def put(store, key, value):
    store.set(key, value)

def main(store, r, n):
    me = str(r)
"""


@pytest.fixture
def judge(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Judge]:
    """Return the error and the warnings for a program's body, with all thresholds scaled down."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(overwrites, "MAX_SMALL_JOB", 16)
    for module in (key_writes, overwrites):
        monkeypatch.setattr(module, "MAX_SHARDS", 32)

    name = f"writes_keys_{next(_NUMBERS)}"  # a program is loaded only once for each name

    def simulate(n: int, log: SmallJobLog | CollisionLog) -> None:
        run = VirtualRun(*prepare(spec_of(name, n)))
        run.trace.on_store_request = log.note
        assert run.run().failure is None

    def judge_body(body: str) -> tuple[RunError | None, list[str]]:
        (tmp_path / f"{name}.py").write_text(HEADER + indent(body, "    ") + "\n")
        habits, small, large = KeyHabits(), SmallJobLog(), CollisionLog()
        simulate(16, small)
        small.add_to(habits)
        simulate(96, large)
        # The run of the target sends its collisions as JSON.
        sent = msgspec.json.encode(large.collisions(has_finished=True))
        collisions = msgspec.json.decode(sent, type=list[Collision])
        key_judge = KeyJudge(habits, Line(f"{name}.py", 1, "main"), is_program=True)
        warnings = [warning.code for warning in key_judge.warn_of_undecided(collisions)]
        return key_judge.find_overwrite(collisions), warnings

    yield judge_body
    sys.modules.pop(name, None)


def spec_of(module: str, n: int) -> Spec:
    fields = {"program": f"{module}:main", "world": "virtual", "cluster": "h100-roce-98k"}
    ProgramWorkload.fill_in(fields)
    return msgspec.convert(fields | {"nranks": n}, Spec)


MISTAKES = {
    "set": 'store.set(f"k/{r % 64}", me)',
    "multi_set": 'store.multi_set([f"k/{r % 64}", "latest"], [me, me])',
    "append": 'store.append(f"k/{r % 64}", me)',
    "compare_set": 'store.compare_set(f"k/{r % 64}", "", me)',
    "prefix": 'PrefixStore(f"k/{r % 64}", store).set("x", me)',
    "pool": 'ThreadPoolExecutor(1).submit(store.set, f"k/{r % 64}", me).result()',
    "helper": 'put(store, "k/0/0", me)\nput(store, f"k/{r % 64}/1", me)',
    "per host": 'if r % 8 == 0: store.set(f"k/{r // 8 % 8}", me)',
    "per pod": 'if r % 32 == 0: store.set(f"k/{r // 32 % 2}", me)',
    "only in large jobs": 'if n > 50: store.set(f"k/{r % 64}", me)',
    "two lines": 'store.set(f"k/{r}", me)\nstore.set(f"k/{r + 64}", me)',
    "meets a counter": 'if r == 0: store.add("k/64", 1)\ntime.sleep(1)\nstore.set(f"k/{r}", me)',
    "prepared by rank 0": (
        'if r == 0: store.multi_set([f"k/{i}" for i in range(n)], [""] * n)\n'
        'store.barrier("b", n)\nstore.set(f"k/{r % 64}", me)'
    ),
    "asserts that it is free": 'store.check([f"k/{r % 64}"])\nstore.set(f"k/{r % 64}", me)',
}
HARMLESS = {
    "own": 'store.set(f"k/{r}", "a")\nstore.set(f"k/{r}", me)',
    "shared": 'store.set("latest", me)',
    "shared by a host": 'store.set(f"k/{r // 8}", me)',
    "shared by far ranks": 'store.set(f"k/{r % (n // 2)}", me)',
    "equal values": 'store.set(f"k/{r % 64}", "1")',
    "sharded counter": 'store.add(f"k/{r % 64}", 1)',
    "sharded list": 'store.append(f"k/{r % 32}", me)',
    "election": 'store.compare_set("leader", "", me)',
    "election of pods": 'if r % 40 == 0: store.compare_set("leader", "", me)',
    "helper": 'put(store, "latest", me)\nput(store, f"k/{r}", me)',
    "loop": 'for key in ("latest", f"k/{r}"): store.set(key, me)',
    "probing": ('i = r % 64\nwhile store.compare_set(f"k/{i}", "", me) != me.encode(): i += 64'),
    "deleted": 'time.sleep(r)\nstore.set(f"k/{r % 64}", me)\nstore.delete_key(f"k/{r % 64}")',
    "first one wins": (
        "time.sleep(r % 8 if n < 50 else 0)\n"
        'if not store.check([f"k/{r // 8}"]): store.set(f"k/{r // 8}", me)'
    ),
    "acknowledged": (
        'store.set(f"k/{r}", me)\nstore.barrier("b", n)\nstore.set(f"k/{(r + 1) % n}", "seen")'
    ),
}
UNDECIDED = {
    "progress": 'if r % 32 == 0: store.set("progress", me)',
    "rails in large jobs": 'if n > 50: store.set(f"k/{r % 8}", me)',
    "taken over in large jobs": (
        'store.set(f"k/{r}", me)\nstore.barrier("b", n)\n'
        'if n > 50 and r == 0: store.set("k/70", "late")'
    ),
}


@pytest.mark.sampled
@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake_names_the_key_and_both_ranks(judge: Judge, name: str) -> None:
    error, _ = judge(MISTAKES[name])
    assert error is not None
    assert {error.rank, error.peer} == {0, 64}
    assert "the key 'k/" in error.what
    assert (error.next or "").startswith("Look at writes_keys_")


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize("name", HARMLESS)
def test_sharing_is_no_mistake(judge: Judge, name: str) -> None:
    assert judge(HARMLESS[name]) == (None, [])


@pytest.mark.sampled
@pytest.mark.parametrize("name", UNDECIDED)
def test_without_evidence_there_is_only_a_warning(judge: Judge, name: str) -> None:
    assert judge(UNDECIDED[name]) == (None, ["shared-key"])
