"""The profile of a script, from made-up samples whose true growth is known."""

import random
from collections.abc import Callable, Iterable
from pathlib import Path

import numpy as np
import pytest

from emucoll.errors import UsageError
from emucoll.harness.report.text import render_full
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.script import ScriptResult
from emucoll.harness.runtime.script.limits import Wait
from emucoll.harness.runtime.script.messages import SAMPLE_INTERVAL_S, Frame, Stack
from emucoll.harness.scaling.profile.conclusion import conclude
from emucoll.harness.scaling.profile.options import parse_profile_spec
from emucoll.harness.scaling.profile.report import build_report
from emucoll.harness.scaling.profile.schema import ProfileResult
from emucoll.harness.scaling.profile.script.costs import line_costs, script_costs
from emucoll.harness.scaling.profile.script.evidence import Resource, ScriptRun
from emucoll.harness.scaling.profile.script.limits import project_limits
from emucoll.harness.scaling.profile.script.sizes import next_size
from emucoll.harness.scaling.profile.script.spec import check_script_profile, run_spec
from emucoll.harness.scaling.profile.spec import ProfileSpec

SOURCE = """\
def overlaps(a, b):
    for d in range(2):
        compare(a, b, d)
def validate(chunks):
    for a in chunks:
        for b in chunks:
            if overlaps(a, b):
                fail()
def main():
    build()
    validate(chunks)
    gather()
"""
TARGET, SIZES, GIB = 98_304, (256, 512, 1024, 2048, 4096), 2**30
FILE = "/made/up/site-packages/framework/plan.py"
Model = Callable[[int], dict[Resource, dict[Stack, float]]]


@pytest.fixture(autouse=True)
def script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SOURCE)


def stack(*lines: int) -> Stack:
    """Return the stack with these lines of SOURCE, which are given from the outermost on."""
    file = str(Path("train.py").resolve())
    names = ("overlaps", "validate", "main")
    return tuple(Frame(file, line, names[(line > 3) + (line > 8)]) for line in reversed(lines))


def made_up_run(model: Model, n: int, seed: int = 0) -> ScriptRun:
    """Rank 0 follows the model, with the noise of sampling and of a busy machine."""
    generator, spent = np.random.default_rng([seed, n]), model(n)
    slowdown = generator.lognormal(0, 0.12)
    spent["cpu"] = {
        each: generator.poisson(seconds * slowdown / SAMPLE_INTERVAL_S) * SAMPLE_INTERVAL_S
        for each, seconds in spent.get("cpu", {}).items()
    }
    script = ScriptResult(name="train.py", torch_version="2.13.0", real_ranks=[0])
    result = RunResult(ok=True, exit_code=0, nranks=n, script=script)
    resources: tuple[Resource, ...] = ("cpu", "wait", "storage", "memory", "gpu-memory")
    by_rank = {resource: {0: spent.get(resource, {})} for resource in resources}
    return ScriptRun(result, by_rank, wall_s=5 + sum(spent["cpu"].values()))


def make_spec(**options: object) -> ProfileSpec:
    return parse_profile_spec({"script": "train.py", **options})


def profile(model: Model, sizes: Iterable[int] = SIZES, seed: int = 0) -> ProfileResult:
    spec = make_spec(np=list(sizes))
    result = ProfileResult(ok=False, spec=spec)
    runs = [made_up_run(model, n, seed) for n in spec.n]
    conclude(result, script_costs(runs, spec))
    return result


def pairs(n: int) -> dict[Resource, dict[Stack, float]]:
    """A loop over pairs, most of whose time is in a helper, beside a larger constant cost."""
    pair_s = 3e-7 * n * n
    loop = {stack(11, 6): 0.1, stack(11, 7): 0.1, stack(11, 7, 2): 0.3, stack(11, 7, 3): 0.5}
    return {"cpu": {each: share * pair_s for each, share in loop.items()} | {stack(10): 8.0}}


def test_the_others_time_out_while_one_rank_is_in_a_slow_loop() -> None:
    spec, runs = make_spec(np=list(SIZES)), [made_up_run(pairs, n) for n in SIZES]
    for run in runs:
        run.spent["cpu"][5] = {stack(10): 8.0}
        # The wait also has a part that fits no curve.
        run.waits[stack(12)] = Wait(4e-7 * run.n**2 + 3.0 * (run.n in (512, 2048)), 300.0)
    fails, _ = project_limits(runs, script_costs(runs, spec).costs, spec)
    assert [(failure.location, failure.is_projected) for failure in fails] == [
        ("train.py:12", True)
    ]


def test_tight_loop_stands_for_its_helper() -> None:
    result = profile(pairs)
    verdict = result.verdict
    assert verdict is not None and result.ok
    assert (verdict.location, verdict.law, verdict.resource) == ("train.py:7", "n²", "cpu")
    assert verdict.callers == ["train.py:11 in main"]
    assert verdict.saves_s == pytest.approx(3e-7 * TARGET**2, rel=0.3)
    assert not verdict.confirmed
    drawn_s = sum(each.seconds for each in result.stacks_at_target)
    assert drawn_s == pytest.approx(result.total_at_target_s)


def test_helper_is_named_if_each_call_gets_slower() -> None:
    result = profile(lambda n: {"cpu": {stack(11, 5): 2e-5 * n, stack(11, 7, 3): 3e-7 * n * n}})
    assert result.verdict is not None and result.verdict.location == "train.py:3"


def test_framework_line_comes_with_the_users_line() -> None:
    inner = (Frame(random.__file__, 5, "shuffle"), Frame(FILE, 40, "plan"), *stack(12))
    verdict = profile(lambda n: {"cpu": {inner: 1e-3 * n}}).verdict
    assert verdict is not None
    assert (verdict.location, verdict.user_location) == ("framework/plan.py:40", "train.py:12")


@pytest.mark.parametrize("seed", range(10))
def test_linear_cost_with_cache_effects_is_not_quadratic(seed: int) -> None:
    verdict = profile(lambda n: {"cpu": {stack(12): 1e-4 * n**1.12}}, seed=seed).verdict
    assert verdict is not None and verdict.law == "n"


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("largest_s", [0.22, 2.0])
def test_linear_cost_that_begins_late_is_not_quadratic(largest_s: float, seed: int) -> None:
    """The figures are those of FSDP's padding, which begins once the shards are uneven."""
    seconds = {2048: largest_s / 5, 4096: largest_s}
    result = profile(lambda n: {"cpu": {stack(12): seconds.get(n, 0.0)}}, seed=seed)
    assert "n²" not in [finding.law for finding in result.findings]


def constant(n: int) -> dict[Resource, dict[Stack, float]]:
    shards = {stack(10): 100 * GIB / n}
    cpu = {stack(10): 0.5, stack(11): 0.05, stack(12): 0.01}
    return {"cpu": cpu, "memory": {stack(10): 2 * GIB}, "gpu-memory": shards}


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(10))
def test_noise_is_not_named(seed: int) -> None:
    near = profile(constant, (256, 1024, 4096, 16384, TARGET), seed)
    assert near.ok and near.verdict is None
    assert "Nothing grows enough" in render_full(build_report(near))
    far = profile(constant, seed=seed)
    assert not far.ok and far.verdict is None


def test_script_without_a_notable_line_has_no_bottleneck() -> None:
    result = profile(lambda n: {"cpu": {stack(10): 0.01}}, (4096, 16384, TARGET))
    assert result.ok and result.findings == []


def test_script_that_runs_only_at_the_target_gets_a_verdict_without_growth() -> None:
    verdict = profile(lambda n: {"cpu": {stack(10): 1.5, stack(12): 9.0}}, [TARGET]).verdict
    assert verdict is not None and verdict.location == "train.py:12"
    assert "unknown rate" in verdict.text


def test_one_slow_run_is_undecided() -> None:
    result = profile(lambda n: {"cpu": {stack(10): 2.0 if n == 4096 else 0.1}})
    assert result.verdict is None and result.error is not None
    assert result.error.code == "no-bottleneck"


@pytest.mark.parametrize(
    ("resource", "bytes_per_rank", "seconds_per_rank", "first"),
    [
        ("memory", 20_000, 1e-4, "memory"),  # 1.8 GiB against 10 s
        ("gpu-memory", 20_000, 1e-4, "gpu-memory"),
        ("memory", 2_000, 1e-2, "wait"),  # 0.2 GiB against 16 min
        ("memory", 4_000_000, 1.0, "memory"),  # eight ranks need more than a host's 2 TB
    ],
)
def test_verdict_shows_time_and_memory(
    resource: Resource, bytes_per_rank: int, seconds_per_rank: float, first: str
) -> None:
    result = profile(
        lambda n: {
            resource: {stack(10): bytes_per_rank * n},
            "wait": {stack(12): seconds_per_rank * n},
        }
    )
    assert result.verdict is not None and result.verdict.resource == first
    amounts = {finding.resource: finding.at_target for finding in result.findings}
    expected = {resource: bytes_per_rank * TARGET, "wait": seconds_per_rank * TARGET}
    assert amounts == pytest.approx(expected)
    verdict = " ".join(statement.text for statement in build_report(result).verdict)
    assert "train.py:10" in verdict and "train.py:12" in verdict


def test_line_is_ranked_by_all_that_it_takes() -> None:
    verdict = profile(
        lambda n: {"cpu": {stack(12): 4e-4 * n}, "wait": {stack(12): 3e-4 * n, stack(10): 5e-4 * n}}
    ).verdict
    assert verdict is not None and verdict.location == "train.py:12"


def sizes_tried(
    model: Model, fits: Callable[[int], bool] = lambda n: True, **options: object
) -> tuple[list[ScriptRun], list[int]]:
    spec, left_s = make_spec(**options), 280.0
    runs: list[ScriptRun] = []
    failed: list[int] = []
    while n := next_size(spec, runs, failed, list(line_costs(runs, spec)) if runs else [], left_s):
        if fits(n):
            runs.append(made_up_run(model, n))
        else:
            failed.append(n)
        left_s -= runs[-1].wall_s if fits(n) else 5
    assert left_s > 0
    return runs, failed


@pytest.mark.ci
def test_cheap_script_reaches_the_target_in_few_runs() -> None:
    for target in (TARGET, 100_000, 4096, 24):
        runs, _ = sizes_tried(constant, target=target)
        assert runs[-1].n == target and 3 <= len(runs) <= 6


def test_quadratic_script_stops_when_the_evidence_is_clear() -> None:
    runs, _ = sizes_tried(pairs)
    assert len(runs) == 5 and max(run.n for run in runs) <= 8192


@pytest.mark.sampled
@pytest.mark.parametrize(("power", "seconds_at_256"), [(2, 5), (2, 20), (2, 70), (3, 0.5), (3, 10)])
def test_slow_script_gets_a_verdict_within_the_budget(power: int, seconds_at_256: float) -> None:
    def model(n: int) -> dict[Resource, dict[Stack, float]]:
        return {"cpu": {stack(12): seconds_at_256 * (n / 256) ** power}}

    runs, _ = sizes_tried(model)
    verdict = profile(model, sorted(run.n for run in runs)).verdict
    assert verdict is not None and verdict.law == {2: "n²", 3: "n³"}[power]


@pytest.mark.sampled
@pytest.mark.parametrize("unit", [96, 1536, 8192])
def test_sizes_adapt_to_the_mesh(unit: int) -> None:
    runs, failed = sizes_tried(constant, lambda n: n % unit == 0)
    assert max(run.n for run in runs) == TARGET and len(runs) >= 3 and len(failed) <= 6


def test_script_that_always_fails_is_tried_at_few_sizes() -> None:
    _, failed = sizes_tried(constant, lambda n: False)
    assert failed[-1] == TARGET and len(failed) <= 7


def test_small_job_runs_its_last_rank_for_one_that_it_lacks() -> None:
    assert run_spec(make_spec(real_ranks="5,1000"), 256).real_ranks == (0, 5, 255)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"np": "256,512"}, "needs 3 to 32"),
        ({"real": "all"}, "--real does not apply"),
        ({"plan": "nccl-2.27.7"}, "--plan does not apply"),
        ({"steps": 3}, "--steps does not apply"),
        ({"groups": "tp=8,dp=*"}, "--groups does not apply"),
        ({"sample": False}, "--no-sample does not apply"),
        ({"real_ranks": "98304"}, "no rank 98304"),
        ({"script": "missing.py"}, "no such file"),
    ],
)
def test_bad_input_is_refused(options: dict[str, object], words: str) -> None:
    with pytest.raises(UsageError, match=words):
        check_script_profile(make_spec(**options))
