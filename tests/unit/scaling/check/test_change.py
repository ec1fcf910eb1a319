"""What a check knows about a change: its lines, which of them have run, and why others have not."""

import difflib
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from emucoll.harness.scaling.check.checkouts.diff import read_diff
from emucoll.harness.scaling.check.checkouts.worktrees import (
    SideBySide,
    temporary_worktree,
    working_tree,
)
from emucoll.harness.scaling.check.collect.change import Change
from emucoll.harness.scaling.check.decide.missing_evidence import _judge_unreached_code
from emucoll.harness.scaling.check.evidence import ChangeFacts
from tests.repositories import commit, write

MAIN = "import sys\nimport mine\nmine.main(*map(int, sys.argv[1:]))\n"
BASE = """\
LARGE = 4096


def plan(rank):
    return rank


def main(rank, world_size, verbose=False):
    if world_size > LARGE:
        plan(rank)
"""


@pytest.fixture(autouse=True)
def in_repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@contextmanager
def changed(base: dict[str, str], candidate: dict[str, str], *words: object) -> Iterator[Change]:
    """Commit the base, write the candidate, and run Python in it with the hook of a check."""
    if base:
        commit(Path.cwd(), {"main.py": MAIN, **base})
    write(Path.cwd(), candidate)
    here = working_tree()
    with temporary_worktree(here, "main") as old, SideBySide(here, [here]) as trees:
        change = Change(read_diff(old.top, "main", here.top), here)
        change.coverage.marks.write(trees.hook_folder(here))
        environment = {**os.environ, "PYTHONPATH": str(trees.hook_folder(here))}
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        subprocess.run([sys.executable, *map(str, words)], env=environment, check=True)
        change.coverage.marks.read()
        yield change


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(
    ("added", "blocked_by"),
    [
        ("if world_size > 100_000:\n        plan(0)", "world_size > 100000"),
        ("if world_size > 1 and rank == 5:\n        plan(0)", "rank == 5"),
        ("if not world_size <= LARGE:\n        plan(0)", "world_size <= LARGE"),
        ("if world_size <= LARGE:\n        return\n    plan(0)", "world_size <= LARGE"),
        ("for pod in range(world_size // 3072):\n        plan(0)", "range(world_size // 3072)"),
        ("if world_size > 1 and verbose:\n        plan(0)", None),
        ("if verbose and world_size > LARGE:\n        plan(0)", None),
        ("if world_size > LARGE or rank == 0:\n        if verbose:\n            plan(0)", None),
        ("if rank is None:\n        plan(0)", None),
        ("if len(str(rank)) > 5:\n        plan(0)", None),
        ("if rank >= world_size:\n        raise ValueError(rank)", None),
        ("if rank >= world_size:\n        log.warning(f'{rank}')", None),
        ("if rank >= world_size:\n        log.warning(plan(0))", "rank >= world_size"),
    ],
)
def test_only_a_size_or_a_rank_makes_code_unreached(added: str, blocked_by: str | None) -> None:
    source = f"{BASE}    {added}\n"
    with changed({"mine.py": BASE}, {"mine.py": source}, "main.py", 0, 8) as change:
        assert change.lines_not_run()[-1] == f"mine.py:{source.count(chr(10))}"
        reasons = [each.condition for each in change.unreached() if not each.only_reports_error]
    assert reasons == ([] if blocked_by is None else [blocked_by])


@pytest.mark.ci
def test_function_is_unreached_if_only_a_large_job_calls_it() -> None:
    base = {"mine.py": BASE.replace("    return rank", "    import far\n    return far.far(rank)")}
    base["far.py"] = "def far(rank):\n    return rank\n"
    candidate = {"far.py": "def far(rank):\n    return rank + 1\n"}
    with changed(base, candidate, "main.py", 0, 8) as change:
        [unreached] = change.unreached()
        assert unreached.location == "far.py:2"
        assert {4095, 4096, 4097} <= set(unreached.nearby_sizes)
    with changed({}, {}, "main.py", 0, 5000) as change:
        assert (change.lines_not_run(), list(change.unreached())) == ([], [])


def test_guard_counts_only_below_the_target() -> None:
    source = f"{BASE}    if world_size > LARGE:\n        raise ValueError\n"
    with changed({"mine.py": BASE}, {"mine.py": source}, "main.py", 0, 8) as change:
        unreached = list(change.unreached())
    facts = ChangeFacts(
        reach="executed",
        lines=frozenset(),
        removes_code=False,
        unreached=unreached,
        loop_not_run=None,
        boundary_sizes=[],
    )
    assert list(_judge_unreached_code(facts, has_run_target=False))
    assert not list(_judge_unreached_code(facts, has_run_target=True))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("added", "sizes"),
    [
        ("world_size // POD + 1", {320, 2560}),
        ("divmod(rank, 1 << 10)", {1024, 8192}),
        ("(world_size - 1).bit_length()", {256, 65536}),
        ("rank % 8, LARGE // POD", set()),
    ],
)
def test_changed_arithmetic_has_its_boundaries(added: str, sizes: set[int]) -> None:
    base = f"POD = 20 * 16\n{BASE}"
    with changed({"mine.py": base}, {"mine.py": f"{base}    {added}\n"}, "main.py", 0, 8) as change:
        assert set(change.boundary_sizes(ranks_per_host=8)) == sizes


@pytest.mark.ci
@pytest.mark.parametrize(("restarts", "location"), [(0, "mine.py:12"), (1, None)])
def test_loop_over_all_ranks_has_to_run(restarts: int, location: str | None) -> None:
    loop = f"[store.get(peer) for _ in range({restarts}) for peer in range(world_size)]"
    source = f"{BASE}    store = {{}}\n    {loop}\n"
    with changed({"mine.py": BASE}, {"mine.py": source}, "main.py", 0, 8) as change:
        assert change.loop_not_run() == location


def test_comments_layout_and_a_new_name_change_no_statement() -> None:
    commit(Path.cwd(), {"mine.py": BASE})
    Path("mine.py").unlink()
    source = BASE.replace("    plan(rank)", "    plan(  # only in large jobs\n rank,\n)")
    with changed({}, {"ours.py": source}, "-c", "import ours; ours.main(0, 8)") as change:
        assert change.lines_not_run() == []


def test_lines_that_ran_are_those_that_pythons_tracer_sees() -> None:
    """The whole of a module from the standard library is new."""
    source = Path(difflib.__file__).read_text()
    use = "import mine; list(mine.ndiff(['one', 'two', 'n'], ['ore', 'tree', 'n']))"
    traced = f"""
import sys
lines = set()
def trace(frame, event, _):
    if frame.f_code.co_filename.endswith("mine.py"):
        lines.add(frame.f_lineno)
        return trace
sys.settrace(trace)
{use}
sys.settrace(None)
print(*lines)
"""
    with changed({"README": ""}, {"mine.py": source}, "-c", use) as change:
        assert not list(Path.cwd().glob("__pycache__/mine*")), "marked code was cached"
        output = subprocess.run([sys.executable, "-c", traced], capture_output=True, check=True)
        seen = set(map(int, output.stdout.split()))
        statements = change.coverage.changed
        ran = [each.line for each in statements if change.coverage.has_run(each)]
        assert ran == [each.line for each in statements if seen & set(each.statement.lines)]
        assert 100 < len(ran) < len(statements) - 100


@pytest.mark.ci
def test_nearest_changed_line_is_the_one_that_the_failing_function_uses() -> None:
    base = {
        "mine.py": "import pods\ndef main(rank, n):\n    pods.log()\n    wait(n)\n"
        "def wait(n):\n    count = pods.count(n)\n    return count\n",
        "pods.py": "def log():\n    return 1\ndef unused():\n    return 1\n"
        "def count(n):\n    return 1\n",
    }
    candidate = {"pods.py": base["pods.py"].replace("return 1", "return 2")}
    with changed(base, candidate, "main.py", 0, 8) as change:
        assert change.nearest_line("mine.py:7", is_native=False) == ("pods.py:6", None)
        assert change.nearest_line("mine.py:3", is_native=False) == ("pods.py:2", None)
        assert "pods.py:6" in change.lines and "mine.py:7" not in change.lines


@pytest.mark.ci
def test_changed_line_of_a_library_has_its_function() -> None:
    source = "static int first(int n) {\n  return n;\n}\n\nvoid* root(void* args) {\n  loop();\n}\n"
    candidate = source.replace("return n", "return n + 0").replace("loop();", "scan();\n  loop();")
    with changed({"boot.cc": source}, {"boot.cc": candidate}, "-c", "") as change:
        assert change.nearest_line("root", is_native=True) == ("boot.cc:6", "root")
        assert change.nearest_line("first", is_native=True) == ("boot.cc:2", "first")
    candidate = source.replace("void* root", "void show(int n) {\n  log(n);\n}\n\nvoid* root")
    with changed({}, {"boot.cc": candidate}, "-c", "") as change:
        assert change.nearest_line(None, is_native=True) == ("boot.cc:5", "show")
