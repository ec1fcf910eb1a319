"""`emucoll check` on made-up results of a script, which need no PyTorch."""

import itertools
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from importlib import metadata
from itertools import cycle
from pathlib import Path
from typing import Any, TypeAlias

import pytest
from msgspec.structs import replace

from emucoll import api
from emucoll.errors import ErrorCode
from emucoll.harness.results.schema import RunError, RunResult
from emucoll.harness.results.script import (
    BusyLine,
    MemoryLine,
    RealRank,
    ScriptCollective,
    ScriptGroups,
    ScriptLock,
    ScriptProcesses,
    ScriptResult,
    ScriptStorage,
    ScriptStoreCall,
)
from emucoll.harness.scaling.check.checkouts.worktrees import SideBySide, Tree
from emucoll.harness.scaling.check.collect.collector import Collector
from emucoll.harness.scaling.check.evidence import Request
from tests.cli.command import Ended
from tests.cli.in_process import in_process
from tests.repositories import commit, write

Side: TypeAlias = Callable[[int], RunResult]
"""Makes the result of one side for a number of ranks."""
Check: TypeAlias = Callable[..., Ended]
DEFAULT = ("--script", "train.py", "--base", "main")
FILE = """
[[runs]]
np = "64..1024"
script = "train.py"
script-args = "--name 'a, b'"

[[gates]]
{gate}
"""


def ran(cpu_s: float = 0.0, **fields: Any) -> RunResult:
    script = ScriptResult(
        name="train.py",
        torch_version="2.13.0",
        real_ranks=[0, 5],
        cpu_s=cpu_s,
        peak_rss_bytes=200 << 20,
        peak_gpu_bytes=0,
        **fields,
    )
    return RunResult(kind="simulated", ok=True, exit_code=0, total_s=cpu_s, script=script)


def failed(exit_code: int, code: ErrorCode) -> Side:
    error = RunError(code=code, what="It stopped.")
    return lambda _: replace(ran(), ok=False, exit_code=exit_code, error=error)


def collective(op: str, line: int, nbytes: int, **fields: Any) -> ScriptCollective:
    fields = {"calls": 1, "answer": "exact", "group": "world", "group_size": 2} | fields
    return ScriptCollective(op=op, location=f"lib.py:{line}", function="f", bytes=nbytes, **fields)


def broadcasts(_: int) -> RunResult:
    return ran(collectives=[collective("broadcast", 3, 10_000)])


def gathers(n: int) -> RunResult:
    gather = collective("gather", 9, 10_000 * n, user_location="train.py:2", answer="guessed")
    return ran(collectives=[collective("broadcast", 4, 10_000), gather])


@pytest.fixture
def check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> Check:
    commit(tmp_path, {"train.py": "first()\nsecond()\n"})
    # No script runs here, and reading the installed packages would take most of each check's time.
    monkeypatch.setattr(metadata, "distributions", list)

    def run_check(base: Side, candidate: Side, *arguments: str, cache: Path | None = None) -> Ended:
        # The bases of different calls have the same commit, although they do different things.
        monkeypatch.setenv("XDG_CACHE_HOME", str(cache or tmp_path_factory.mktemp("cache")))

        def run(
            trees: SideBySide, runs: Sequence[tuple[Tree, Sequence[str]]], *_: object
        ) -> list[RunResult]:
            results = []
            for tree, words in runs:
                nranks = int(words[words.index("-np") + 1])
                until = words[words.index("--until") + 1] if "--until" in words else None
                spec = replace(api.spec(np=nranks, script="train.py"), until=until)
                side = candidate if tree.top == tmp_path.resolve() else base
                results.append(replace(side(nranks), spec=spec))
                trees.imports[tree].record_script(str(tree.top / "train.py"))
            return results

        monkeypatch.setattr(SideBySide, "run", run)
        return in_process("check", "--json", *(arguments or DEFAULT), cwd=tmp_path)

    return run_check


def not_passed(ended: Ended) -> dict[str, dict[str, Any]]:
    return {gate["metric"]: gate for gate in ended.document["gates"] if gate["verdict"] != "pass"}


@pytest.mark.ci
def test_new_gather_fails_at_its_line_and_its_removal_passes(check: Check) -> None:
    ended = check(broadcasts, gathers)
    ((metric, gate),) = not_passed(ended).items()
    assert (ended.exit_code, metric, gate["location"]) == (1, "script.collective_bytes", "lib.py:9")
    assert "train.py:2" in gate["note"]
    assert any("lib.py:9 were guessed" in text for text in ended.document["not_checked"])
    assert any("--real-ranks" in text for text in ended.document["not_checked"])
    assert check(gathers, broadcasts).exit_code == 0


def reads(nbytes: int, is_local: bool = False, by_all: bool = True) -> Side:
    def side(n: int) -> RunResult:
        ranks = n if by_all else 1
        unused = ("written_bytes", "metadata_calls", "creates", "listings", "mapped_bytes")
        fields: dict[str, Any] = dict.fromkeys(unused, 0) | {"opens": ranks, "seconds": 0.0}
        line: dict[str, Any] = {"location": "train.py:2", "function": "f", "is_local": is_local}
        return ran(storage=[ScriptStorage(read_bytes=nbytes * ranks, **line, **fields)])

    return side


@pytest.mark.full
def test_reading_on_all_ranks_fails_at_its_line_unless_the_file_is_local(check: Check) -> None:
    by_one = reads(10**8, by_all=False)
    ((metric, gate),) = not_passed(check(by_one, reads(10**8))).items()
    assert (metric, gate["verdict"], gate["location"]) == (
        "storage.moved_bytes",
        "fail",
        "train.py:2",
    )
    assert check(by_one, reads(10**8, is_local=True)).exit_code == 0
    assert check(by_one, reads(1000)).exit_code == 0


@pytest.mark.ci
def test_noise_in_short_times_passes(check: Check) -> None:
    base_s, candidate_s = itertools.cycle([0.0, 0.004, 0.0]), itertools.cycle([0.03, 0.0, 0.012])
    assert check(lambda _: ran(next(base_s)), lambda _: ran(next(candidate_s))).exit_code == 0


@pytest.mark.ci
def test_same_script_in_two_commits_is_noticed(check: Check, tmp_path: Path) -> None:
    commit(tmp_path, {"settings.yaml": "another file"})
    arguments = ("--script", "train.py", "--base", "HEAD~")
    assert "same-code" in check(broadcasts, broadcasts, *arguments).warnings
    write(tmp_path, {"train.py": "other()\n"})
    assert "same-code" not in check(broadcasts, broadcasts, *arguments).warnings


@pytest.mark.ci
@pytest.mark.parametrize(("in_base", "says"), [(0, True), (None, False)])
def test_added_communicators_are_named(check: Check, in_base: int | None, says: bool) -> None:
    """Both sides create a group for each host. Earlier releases did not count communicators."""

    def groups(n: int, communicators: int | None) -> RunResult:
        line: dict[str, Any] = {"location": "train.py:1", "function": "f", "backend": "nccl"}
        line |= {"kind": "host", "init": "first_use", "is_used": bool(communicators)}
        return ran(groups=[ScriptGroups(count=n // 8, size=8, communicators=communicators, **line)])

    ended = check(lambda n: groups(n, in_base), lambda n: groups(n, n // 8))
    text = (
        "With 98,304 ranks, the change adds 12,288 communicators to the base's 0. NCCL's buffers "
        "for them are left out of the GPU memory."
    )
    assert [line for line in ended.document["not_checked"] if "buffers" in line] == [text] * says


@pytest.mark.ci
def test_slow_loop_fails_at_its_line(check: Check) -> None:
    def busy(**seconds: float) -> Side:
        lines = [
            BusyLine(location=f"{name}.py:1", function=name, rank=0, cpu_s=cpu_s)
            for name, cpu_s in seconds.items()
        ]
        return lambda _: ran(sum(seconds.values()), busy_lines=lines)

    gate = not_passed(check(busy(old=3.0), busy(old=3.0, new=2.0)))["script.cpu_s"]
    assert (gate["verdict"], gate["location"]) == ("fail", "new.py:1")
    assert gate["ratio"] == pytest.approx(5 / 3)


@pytest.mark.ci
def test_polling_does_not_fail_a_gate(check: Check) -> None:
    def polls(*counts: int) -> Side:
        calls: dict[int, Iterator[int]] = defaultdict(lambda: itertools.cycle(counts))
        line: dict[str, Any] = {"location": "lib.py:1", "function": "f", "bytes": 0, "calls": 1}
        return lambda n: ran(
            store_calls=[
                ScriptStoreCall(op="check", requests=n * next(calls[n]), answer="exact", **line)
            ]
        )

    ended = check(polls(20, 40, 25), polls(45, 50, 60))
    assert (ended.exit_code, "timing-dependent" in ended.warnings) == (0, True)
    assert check(polls(20, 40, 25), polls(450, 500, 600)).exit_code == 1


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("base", "candidate", "exit_code"),
    [
        (broadcasts, failed(2, ErrorCode.CANNOT_EMULATE), 4),
        (failed(2, ErrorCode.DOES_NOT_FIT), broadcasts, 4),
        (broadcasts, failed(4, ErrorCode.UNDECIDED), 4),
        (failed(3, ErrorCode.DEADLINE), failed(3, ErrorCode.DEADLINE), 4),
        (broadcasts, failed(3, ErrorCode.DEADLINE), 1),
        (broadcasts, failed(1, ErrorCode.RANK_RAISED), 1),
        (failed(1, ErrorCode.RANK_RAISED), broadcasts, 2),
    ],
)
def test_limit_of_emucoll_is_neither_a_regression_nor_a_pass(
    check: Check, base: Side, candidate: Side, exit_code: int
) -> None:
    assert check(base, candidate).exit_code == exit_code


@pytest.mark.ci
def test_smaller_size_judges_a_candidate_whose_larger_size_does_not_fit(check: Check) -> None:
    too_large = failed(2, ErrorCode.DOES_NOT_FIT)
    ended = check(broadcasts, lambda n: gathers(n) if n < 1000 else too_large(n))
    assert ended.exit_code == 1
    assert not_passed(ended)["script.collective_bytes"]["nranks"] == 512


def above(nranks: int, large: Side) -> Side:
    return lambda n: large(n) if n > nranks else broadcasts(n)


RAISES = above(4096, failed(1, ErrorCode.RANK_RAISED))
TOO_LARGE = above(4096, failed(2, ErrorCode.DOES_NOT_FIT))


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(
    ("base", "candidate", "options", "exit_code", "largest_n"),
    [
        (broadcasts, broadcasts, (), 0, 98304),
        (broadcasts, RAISES, (), 1, 4096),
        (TOO_LARGE, RAISES, (), 1, 4096),
        (broadcasts, TOO_LARGE, (), 4, 4096),
        (TOO_LARGE, TOO_LARGE, (), 0, 4096),
        (RAISES, RAISES, (), 0, 4096),
        (TOO_LARGE, TOO_LARGE, ("--target", "98304"), 4, 4096),
        (broadcasts, RAISES, ("--target", "1024"), 0, 1024),
        (broadcasts, RAISES, ("--max-np", "1000"), 0, 1000),
        (broadcasts, RAISES, ("-np", "64"), 0, 64),
        (broadcasts, above(4096, gathers), (), 1, 98304),
        (broadcasts, above(4096, lambda _: ran(20.0)), (), 1, 98304),
    ],
)
def test_pass_needs_the_target_unless_the_base_lacks_it_too(
    check: Check,
    tmp_path: Path,
    base: Side,
    candidate: Side,
    options: tuple[str, ...],
    exit_code: int,
    largest_n: int,
) -> None:
    ended = check(base, candidate, *DEFAULT, *options, "--markdown", "comment.md")
    assert (ended.exit_code, ended.document["evidence"]["largest_n"]) == (exit_code, largest_n)
    comment = (tmp_path / "comment.md").read_text()
    is_full_pass = exit_code == 0 and largest_n == ended.document["spec"]["target"]
    assert comment.startswith("✅") == is_full_pass
    if exit_code == 0 and not is_full_pass:
        assert comment.startswith(f"**PASSED up to {largest_n:,} ranks**")


@pytest.mark.ci
def test_runs_are_not_repeated_after_a_certain_failure(check: Check) -> None:
    sizes: list[int] = []

    def counted(n: int) -> RunResult:
        sizes.append(n)
        return gathers(n)

    assert (check(broadcasts, counted).exit_code, sizes) == (1, [300, 512])


def uses_files(seconds: Callable[[int], float]) -> Side:
    """Return a script whose files take this time, and which emucoll cannot run at the target."""
    numbers = ("cpu_s", "import_cpu_s", "emulation_cpu_s", "peak_rss_bytes", "peak_gpu_bytes")
    zeros: dict[str, Any] = dict.fromkeys(numbers, 0)
    ranks = [RealRank(rank=0, host="a", why="", **zeros)]

    def side(n: int) -> RunResult:
        if n > 4096:
            return failed(4, ErrorCode.UNDECIDED)(n)
        script = reads(0)(n).script
        assert script is not None
        row = replace(script.storage[0], seconds=seconds(n))
        return ran(storage=[row], ranks=ranks, typical_busy_lines=[])

    return side


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(
    ("seconds", "at_target_s"),
    [
        (lambda n: 1e-5 * n + 3, None),
        (lambda n: 2e-5 * n, None),
        (lambda n: 5e-4 * n, 5e-4 * 98_304),
        (lambda n: 1e-8 * n**2, 1e-8 * 98_304**2),  # below the base up to 1,000 ranks
    ],
)
def test_totals_are_projected_to_a_target_that_cannot_run(
    check: Check, seconds: Callable[[int], float], at_target_s: float | None
) -> None:
    gates = not_passed(check(uses_files(lambda n: 1e-5 * n), uses_files(seconds)))
    expected = [] if at_target_s is None else [("train.py:2", pytest.approx(at_target_s))]
    assert [(gate["location"], gate["candidate"]) for gate in gates.values()] == expected


def test_polling_of_files_is_not_projected(check: Check) -> None:
    luck = cycle([1.0, 1.1, 1.2, 1.3, 1.4])
    polls = uses_files(lambda n: 1e-3 * n * next(luck))
    assert check(polls, polls).exit_code == 0


@pytest.mark.parametrize(("changes", "exit_code"), [([1, 0, 1], 0), ([1], 1)])
def test_a_path_that_all_ranks_change_only_by_a_race_does_not_fail(
    check: Check, changes: list[int], exit_code: int
) -> None:
    base, per_rank = uses_files(lambda _: 0.0), cycle(changes)

    def races(n: int) -> RunResult:
        result = base(n)
        assert result.script is not None
        row = replace(result.script.storage[0], same_path_changes=2 * n * next(per_rank))
        return replace(result, script=replace(result.script, storage=[row]))

    assert check(base, races, *DEFAULT, "-np", "4096").exit_code == exit_code


@pytest.mark.ci
def test_a_base_that_would_take_hours_does_not_run_the_target(check: Check) -> None:
    def quadratic(n: int) -> RunResult:
        assert n <= 4096
        return ran(1e-5 * n**2)

    ended = check(quadratic, above(4096, failed(3, ErrorCode.DEADLINE)))
    assert (ended.exit_code, ended.document["evidence"]["largest_n"]) == (0, 4096)


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(("cpu_s", "repeats"), [(10.5, 1), (12.5, 4)])
def test_time_needs_repeats_only_near_its_bound(check: Check, cpu_s: float, repeats: int) -> None:
    gates = check(lambda _: ran(10.0), lambda _: ran(cpu_s)).document["gates"]
    [gate] = (gate for gate in gates if gate["name"] == "script.cpu_s of train.py")
    assert (gate["verdict"], gate["pairs"]) == ("pass", repeats)


@pytest.mark.ci
def test_small_runs_are_not_timed_after_the_target_has_failed(check: Check) -> None:
    ended = check(lambda _: ran(10.0), lambda n: ran(12.5 if n <= 4096 else 900.0))
    assert ended.exit_code == 1
    assert "script.cpu_s of train.py" not in [gate["name"] for gate in ended.document["gates"]]


def noting(sizes: list[int], side: Side = broadcasts) -> Side:
    return lambda n: sizes.append(n) or side(n)


def with_groups(per_rank: float) -> Side:
    fields = {"kind": "shard", "backend": "nccl", "init": "new_group", "size": 4, "is_used": True}
    line = {"location": "train.py:2", "function": "f"}
    return lambda n: ran(groups=[ScriptGroups(count=int(per_rank * n), **line, **fields)])


@pytest.mark.ci
@pytest.mark.parametrize(
    ("base", "candidate", "exit_code", "words"),
    [
        (with_groups(0.25), with_groups(0.5), 1, "groups went from 75 to 150"),
        (*[failed(2, ErrorCode.IMPORT_FAILED)] * 2, 2, "cannot start"),
    ],
    ids=["groups", "package"],
)
def test_what_no_other_run_can_change_ends_the_check_at_once(
    check: Check, base: Side, candidate: Side, exit_code: int, words: str
) -> None:
    ended = check(base, noting(sizes := [], candidate))
    assert (ended.exit_code, sizes) == (exit_code, [300])
    assert words in ended.out.decode()


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(("line", "runs"), [("train.py:2", 1), ("train.py:1", 3)])
def test_gpu_memory_is_measured_again_unless_a_changed_line_allocates_it(
    check: Check, tmp_path: Path, line: str, runs: int
) -> None:
    def allocating(mebibytes: int) -> Side:
        allocation = MemoryLine(location=line, function="f", rank=0, bytes=mebibytes << 20)
        result = ran(gpu_memory_lines=[allocation])
        return lambda _: replace(
            result, script=replace(result.script, peak_gpu_bytes=allocation.bytes)
        )

    write(tmp_path, {"train.py": "first()\nlarger()\n"})
    ended = check(allocating(200), noting(sizes := [], allocating(400)))
    assert not_passed(ended)["script.gpu_bytes"]["location"] == line
    assert sizes.count(300) == runs


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("file", "options", "shortcut", "of_base", "of_candidate"),
    [
        ("README.md", (), "job-unchanged", None, 512),
        ("README.md", ("--target", "98304"), "not-executed", 4096, 98304),
        ("unused.py", (), "not-executed", 4096, 98304),
        ("settings.yaml", (), None, 98304, 98304),
    ],
)
def test_a_check_costs_what_the_change_deserves(
    check: Check,
    tmp_path: Path,
    file: str,
    options: tuple[str, ...],
    shortcut: str | None,
    of_base: int | None,
    of_candidate: int,
) -> None:
    commit(tmp_path, {file: "one"})
    write(tmp_path, {file: "two"})
    base, candidate = [], []
    ended = check(noting(base), noting(candidate), *DEFAULT, *options)
    assert (ended.exit_code, ended.document["evidence"]["shortcut"]) == (0, shortcut)
    assert (max(base, default=None), max(candidate)) == (of_base, of_candidate)
    assert check(broadcasts, failed(1, ErrorCode.RANK_RAISED)).exit_code == 1


@pytest.mark.full
def test_a_kept_base_confirms_only_a_clear_pass(
    check: Check,
    tmp_path: Path,
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cache = tmp_path_factory.mktemp("shared")
    write(cache, {"site.conf": "one"})
    commit(tmp_path, {"train.py": f"open('{cache}/site.conf')\n"})

    def with_times(base_s: float, candidate_s: float) -> tuple[int, bool, bool]:
        """Return the exit code, whether the base ran the target, and whether the cache is bad."""
        sizes: list[int] = []
        base = noting(sizes, above(4096, lambda _: ran(base_s)))
        ended = check(base, above(4096, lambda _: ran(candidate_s)), cache=cache)
        return ended.exit_code, 98304 in sizes, "unusable-cache" in ended.warnings

    assert with_times(20.0, 20.0) == (0, True, False)
    monkeypatch.setenv("GITHUB_RUN_ID", "2")
    assert with_times(20.0, 21.0) == (0, False, False)
    assert with_times(40.0, 40.0) == (0, True, False)  # the machine has become slower
    assert with_times(20.0, 55.0) == (1, True, False)  # and faster, which hides no regression
    kept = max(cache.rglob("*.result"), key=lambda file: file.stat().st_mtime_ns)
    kept.write_bytes(kept.read_bytes()[:-1])
    assert with_times(20.0, 20.0) == (0, True, True)
    kept.chmod(0o666)
    assert with_times(20.0, 20.0) == (0, True, True)
    assert with_times(20.0, 20.0) == (0, False, False)
    write(cache, {"site.conf": "two"})
    assert with_times(20.0, 20.0) == (0, True, False)
    monkeypatch.setenv("MODEL_SIZE", "large")
    assert with_times(20.0, 20.0) == (0, True, False)


@pytest.mark.ci
def test_a_kept_base_stands_only_where_the_candidate_agrees_with_it(
    check: Check, tmp_path_factory: pytest.TempPathFactory
) -> None:
    cache = tmp_path_factory.mktemp("shared")

    def with_reads(base_bytes: int, candidate_bytes: int) -> tuple[int, list[int]]:
        """Return the exit code, and the sizes that the base has run."""
        sizes: list[int] = []
        base, candidate = (reads(nbytes, by_all=True) for nbytes in (base_bytes, candidate_bytes))
        ended = check(noting(sizes, base), candidate, cache=cache)
        assert ended.document["loaded"]["base"] == ["train.py"]
        return ended.exit_code, sorted(set(sizes))

    assert with_reads(50 << 20, 50 << 20) == (0, [300, 512, 4096, 98304])
    # A saved random state has another size in each run.
    assert with_reads((50 << 20) + 3, (50 << 20) + 7) == (0, [])
    # An input that nothing names has shrunk, and the change reads ten times as much of it.
    assert with_reads(1 << 20, 10 << 20) == (1, [300, 512])


def test_a_pull_request_gets_its_figures_and_its_line(
    check: Check, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tmp_path, {"train.py": "first()\nthird()\n"})
    monkeypatch.setenv("GITHUB_ACTIONS", "true")
    assert "::error file=train.py,line=2,title=" in check(broadcasts, gathers).err
    check(gathers, broadcasts, *DEFAULT, "--markdown", "comment.md")
    comment = (tmp_path / "comment.md").read_text()
    assert "0 of 1 changed line of Python ran" in comment and "`train.py:2`" in comment
    assert "script.collective_bytes went from" in comment


@pytest.mark.ci
def test_line_of_until_must_be_the_same_code(check: Check, tmp_path: Path) -> None:
    numbers = dict.fromkeys(("cpu_s", "import_cpu_s", "emulation_cpu_s"), 0.0)
    sizes: dict[str, Any] = {"peak_rss_bytes": 0, "peak_gpu_bytes": 0, **numbers}
    rank = RealRank(rank=0, host="a", why="", stopped_at="train.py:2", **sizes)

    def stops(_: int) -> RunResult:
        return ran(ranks=[rank])

    assert check(stops, stops, *DEFAULT, "--until", "2").exit_code == 0
    assert check(stops, broadcasts, *DEFAULT, "--until", "second").exit_code == 2
    write(tmp_path, {"train.py": "new()\nfirst()\nsecond()\n"})
    assert "other code" in check(stops, stops, *DEFAULT, "--until", "2").error["what"]


@pytest.mark.ci
def test_baseline_and_growth_name_the_line(check: Check, tmp_path: Path) -> None:
    gates = 'exact = "script.collective_bytes"\n[[gates]]\nlaw = "script.collective_bytes"'
    write(tmp_path, {"check.toml": FILE.format(gate=f'{gates}\nat-most = "log n"')})
    assert check(broadcasts, broadcasts, "check.toml", "--update").exit_code == 0
    assert check(broadcasts, broadcasts, "check.toml").exit_code == 0
    ended = check(broadcasts, gathers, "check.toml")
    assert ended.document["spec"]["runs"][0]["spec"]["script_args"] == ["--name", "a, b"]
    failures = [gate for gate in ended.document["gates"] if gate["verdict"] == "fail"]
    assert [(gate["kind"], gate["location"]) for gate in failures] == [
        ("exact", "lib.py:9"),
        ("law", "lib.py:9"),
    ]


@pytest.mark.parametrize(
    ("gate", "cause"),
    [
        ('exact = "messages"', "script.collectives"),
        ('projection = "total_s"', "time gate"),
        ('exact = "script.groups"\nat-most = 3\nslack = 1', "only to a gate with above-base"),
    ],
)
def test_gate_that_cannot_work_is_refused(
    check: Check, tmp_path: Path, gate: str, cause: str
) -> None:
    write(tmp_path, {"check.toml": FILE.format(gate=gate)})
    ended = check(broadcasts, broadcasts, "check.toml", "--base", "main")
    assert ended.exit_code == 2
    assert cause in ended.error["what"]


@pytest.mark.ci
def test_python_checks_a_script_without_a_file(
    check: Check, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    check(broadcasts, gathers)  # which leaves the made-up runs in place
    monkeypatch.chdir(tmp_path)
    result = api.check(script=Path("train.py"), script_args=["-x", 1], np=[256], base="main")
    assert result.verdict == "fail" and result.spec is not None
    assert [(run.spec.nranks, run.spec.script_args) for run in result.spec.runs] == [
        (256, ("-x", "1"))
    ]


@pytest.mark.parametrize(
    "arguments",
    [
        ("run", "-np", "4", "--program", "train.py"),
        ("run", "-np", "4", "--program", "tools/train.py:main"),
        ("report", "--script", "train.py"),
        ("compare", "--script", "train.py", "--", "x"),
    ],
)
def test_wrong_option_points_to_the_right_command(arguments: tuple[str, ...]) -> None:
    error = in_process(arguments[0], "--json", *arguments[1:]).error
    assert "--script" in (error["next"] or error["evidence"])


@pytest.mark.ci
def test_an_overflow_at_the_target_fails_unless_the_base_has_it(check: Check) -> None:
    sizes = []

    def counts_in_half(n: int) -> RunResult:
        sizes.append(n)
        return ran(collectives=[collective("all_reduce", 3, 2, overflows=n > 65_504)])

    ended = check(broadcasts, counts_in_half)
    ((metric, gate),) = not_passed(ended).items()
    assert (ended.exit_code, metric, gate["location"]) == (1, "script.overflows", "lib.py:3")
    assert "too large for its type" in gate["note"] and sizes.count(98_304) == 1
    assert check(counts_in_half, counts_in_half).exit_code == 0


def locks(held_s: float, is_local: bool = False) -> Side:
    def side(n: int) -> RunResult:
        ranks = 8 if is_local else n
        line: dict[str, Any] = {"location": "train.py:2", "function": "f", "file": "lock"}
        seconds = (ranks - 1) * held_s
        lock = ScriptLock(**line, is_local=is_local, ranks=ranks, held_s=held_s, seconds=seconds)
        return replace(ran(locks=[lock]), total_s=seconds)

    return side


def test_a_lock_that_becomes_shared_fails_at_its_line(check: Check) -> None:
    ended = check(locks(0.04, is_local=True), locks(0.04))
    gate = not_passed(ended)["total_s"]
    assert (ended.exit_code, gate["location"]) == (1, "train.py:2")
    assert "take turns" in gate["note"]


@pytest.mark.ci
def test_noise_in_a_turn_passes_although_the_target_multiplies_it(check: Check) -> None:
    assert check(locks(0.040), locks(0.048)).exit_code == 0


def starts(count: Callable[[int], int]) -> Side:
    line: dict[str, Any] = {"location": "train.py:2", "function": "f"}
    return lambda n: ran(processes=[ScriptProcesses(**line, count=count(n))])


@pytest.mark.ci
def test_a_program_on_each_rank_is_inconclusive_and_one_on_each_host_is_named(check: Check) -> None:
    by_one = starts(lambda _: 1)
    ended = check(by_one, starts(lambda n: n))
    ((metric, gate),) = not_passed(ended).items()
    assert (ended.exit_code, metric, gate["location"]) == (4, "script.processes", "train.py:2")
    ended = check(by_one, starts(lambda n: n // 8))
    assert ended.exit_code == 0
    assert any("train.py:2 were counted" in text for text in ended.document["not_checked"])


@pytest.mark.ci
def test_narrow_failure_without_time_for_its_repeats_is_inconclusive(
    check: Check, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs_of_base = []

    def base(n: int) -> RunResult:
        runs_of_base.append(n)
        return ran(cpu_s=42.0)

    sides = above(4096, base), above(4096, lambda _: ran(cpu_s=65.0))
    assert check(*sides).exit_code == 1
    runs_of_base.clear()
    collect = Collector.collect

    def run_out_of_time(collector: Collector, request: Request) -> None:
        collect(collector, request)
        collector.evidence.is_out_of_time = bool(runs_of_base)

    monkeypatch.setattr(Collector, "collect", run_out_of_time)
    assert not_passed(check(*sides))["script.cpu_s"]["verdict"] == "inconclusive"
