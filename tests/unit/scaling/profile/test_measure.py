"""What was measured on another side of a threshold than the target's says nothing of it."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from emucoll.harness.results.schema import RunResult, WorkByRole
from emucoll.harness.results.work import Work
from emucoll.harness.scaling.profile.measure import (
    Metric,
    Series,
    TargetRegime,
    extract_metrics,
    filter_to_target_regime,
    record_largest_run,
)
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.groups import make_grid
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec

DELAY = Metric("rank", "bootstrap.delay", "cpu")
SEND = Metric("rank", "bootstrap.send", "cpu")
STORE = Metric("store", "serve", "cpu")
ROOT = Metric("root", "serve", "cpu")
SIZES = (64, 128, 256, 512, 1024)


def kept(plan: str) -> Series:
    spec = ProfileSpec(n=SIZES, target=98_304, plan=plan)
    each = {n: [float(n)] for n in SIZES}
    return filter_to_target_regime(spec, {one: dict(each) for one in (DELAY, SEND, STORE, ROOT)})


@pytest.mark.parametrize(
    ("what", "sizes", "steps"),
    [
        ({"plan": "nccl-2.22.3"}, (32, 64, 128, 256, 512), 30),
        ({"plan": "nccl-2.22.3"}, (8, 16, 32, 48, 64), None),
        ({"plan": "nccl-2.30.7"}, (8, 16, 32, 64, 256), 64),
        ({"allgather": "bruck"}, (8, 16, 32, 64, 128), None),
    ],
)
def test_a_barrier_is_left_out_at_all_sizes_or_none(
    what: dict[str, Any], sizes: tuple[int, ...], steps: int | None
) -> None:
    """Both ways round, 64 steps bring the addresses that it needs."""
    spec = ProfileSpec(n=sizes, target=4096, **what)
    runs = [spec.real_run_spec(n) for n in sizes]
    assert {run.steps for run in runs} == {steps}
    assert (
        len({resolve(run).plan.has_addresses(resolve(run).extent, run.steps) for run in runs}) == 1
    )


@pytest.mark.parametrize(
    ("what", "steps"),
    [
        ({"allgather": "ring"}, 64),
        ({}, None),  # cut through: 14 KB, in a few reads
        ({"record_bytes": 1 << 20}, 64),
    ],
)
def test_an_allgather_is_cut_where_its_steps_take_time(
    what: dict[str, Any], steps: int | None
) -> None:
    assert ProfileSpec(n=(8, 16, 32, 64, 512), target=4096, **what).real_run_spec(8).steps == steps


def test_nobody_staggers_up_to_128_ranks_in_2_22() -> None:
    found = kept("nccl-2.22.3")
    assert list(found[DELAY]) == [256, 512, 1024]
    assert list(found[SEND]) == list(SIZES)


def test_later_releases_do_not_stagger_up_to_256_ranks() -> None:
    assert list(kept("nccl-2.27.7")[DELAY]) == [512, 1024]


def test_ranks_never_stagger_with_a_root_per_128() -> None:
    found = kept("nccl-2.27.7+multiroot")
    assert list(found[DELAY]) == list(SIZES)
    assert list(found[STORE]) == [256, 512, 1024]


def test_a_root_has_as_much_to_do_from_128_ranks_on() -> None:
    """One for 64 ranks has less; what is asked for by number always has more."""
    assert list(kept("nccl-2.27.7+multiroot")[ROOT]) == [128, 256, 512, 1024]
    assert list(kept("nccl-2.27.7")[ROOT]) == list(SIZES)


def test_sizes_whose_roots_are_not_full_are_unusable() -> None:
    """Two for 160 ranks have 80 each, three for 320 have 107, five for 640 have 128."""
    sizes = (160, 320, 640, 1280)
    spec = ProfileSpec(n=sizes, target=98_304, plan="nccl-2.27.7+multiroot")
    assert TargetRegime(spec).usable_sizes(ROOT) == {640, 1280}
    assert TargetRegime(msgspec.structs.replace(spec, roots=2)).usable_sizes(ROOT) == set(sizes)


def test_a_profile_goes_on_without_a_recording(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    spec = ProfileSpec(n=(2, 4), target=8, formation="tcpstore")
    (warning,) = record_largest_run(spec, str(tmp_path / "file"))
    assert warning.code == "not-recorded"
    assert "Cannot write results to" in warning.text


def test_cpu_is_that_of_one_root() -> None:
    """All of them are in one process."""
    spec = Spec(nranks=512, formation="nccl-multiroot")
    root = Work(messages=1, bytes=1, connections=1, cpu_s=2.0)
    result = RunResult(ok=True, exit_code=0, work=WorkByRole(root=root))
    assert extract_metrics(spec, result)[ROOT] == 0.5
    # Each of the four groups has a root, too.
    groups = make_grid({"tp": 128, "dp": 4})[:1]
    with_groups = msgspec.structs.replace(spec, groups=groups, group_init="new")
    assert extract_metrics(with_groups, result)[ROOT] == 0.25


@pytest.mark.parametrize(
    ("plan", "sizes", "told"),
    [
        ("pytorch", SIZES, {"the store": (3, 256), "a root": (4, 128)}),
        ("pytorch", (256, 384, 512, 1024, 2048), {}),
        ("nccl-2.30.7", SIZES, {}),
    ],
)
def test_sizes_below_a_threshold_are_too_few(
    plan: str, sizes: tuple[int, ...], told: dict[str, tuple[int, int]]
) -> None:
    found = TargetRegime(ProfileSpec(n=sizes, target=98_304, plan=plan)).servers_lacking_sizes()
    assert {whose: (len(there), first) for whose, (there, first) in found.items()} == told


def test_pytorchs_own_store_reads_long_requests_in_pieces() -> None:
    """4 KiB at once: more than 50 ids are asked for above about 7,000 ranks."""
    sizes = (192, 256, 512, 1024, 2048)
    for store, target, there in (("torch", 98_304, 0), ("torch", 4096, 5), ("builtin", 98_304, 5)):
        spec = ProfileSpec(n=sizes, target=target, plan="pytorch", store=store)
        assert len(TargetRegime(spec).usable_sizes(STORE)) == there


def test_messages_are_those_of_whole_allgathers() -> None:
    """Of 255 steps, each a size and a block, 16 were run; the formation's are as they were."""
    spec = Spec(nranks=256, formation="nccl-root", allgather="ring", record_bytes=28, steps=16)
    work = WorkByRole(ranks=Work(messages=1000 + 256 * 2 * 16, bytes=0, connections=1))
    values = extract_metrics(spec, RunResult(ok=True, exit_code=0, work=work))
    assert values[Metric("rank", "all", "messages")] == 1000 + 256 * 2 * 255
    assert values[Metric("rank", "all", "bytes")] == 256 * (255 - 16) * (4 + 28)


def test_above_128_ranks_pytorch_fetches_several_ids() -> None:
    assert list(kept("pytorch")[STORE]) == [256, 512, 1024]


def test_a_ring_through_a_store_knows_no_threshold() -> None:
    assert kept("ncclx")[STORE] == {n: [float(n)] for n in SIZES}
