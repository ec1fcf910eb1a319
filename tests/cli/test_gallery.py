"""The gallery, and projections of process groups."""

import shlex
from pathlib import Path

import pytest

from emucoll.errors import PreflightRefused
from emucoll.harness.scaling.gallery.replay import check_memory, compare_with_published, gallery
from emucoll.harness.scaling.gallery.report import story_table
from emucoll.harness.scaling.gallery.scenarios import Timing
from emucoll.harness.scaling.gallery.schema import GallerySpec, Point
from emucoll.harness.scaling.gallery.stories import STORIES
from emucoll.machine import Machine
from tests.cli.command import CHECKOUT, Commands
from tests.cli.in_process import in_process, refusal


def test_an_empty_out_is_refused() -> None:
    assert "--out is empty" in refusal("gallery", "elastic", "--out", "")


def test_the_stories_are_listed() -> None:
    stories = in_process("gallery", "--json").document["stories"]
    assert sum(bool(each["published"]) for each in stories) >= 8
    assert all(each["mechanism"].count(". ") == 1 and not each["own"] for each in stories)
    # Every replay was written with its story's published times known.
    for story in stories:
        assert story["basis"] == ("reconstructed" if story["published"] else "predicted")
        assert story["based_on"]


@pytest.mark.parametrize("name", STORIES)
def test_each_change_helps(name: str) -> None:
    n = 1024 if name == "megatron" else 192
    (point,) = gallery(GallerySpec(name=name, n=(n,), draws=0)).stories[0].own
    assert point.before_s > 1.05 * point.after_s > 0


def test_each_of_metas_changes_has_its_own_saving() -> None:
    n = 512
    ended = in_process("gallery", "ncclx", "-np", f"{n},16", "--draws", 0, "--json")
    (story,) = ended.document["stories"]
    store, allgather, loops, rest = (change["saves_s"] for change in story["changes"])
    # The costs are those of h100-roce-98k. The stagger alone takes 1 ms per rank.
    assert store == pytest.approx(n * 1e-3, rel=0.1)
    exchange_s = (7 * 15e-6 + 50e-6) / 8 + 10e-6
    assert allgather == pytest.approx(5 * (2 * n - n / 2) * exchange_s, rel=0.02)
    assert loops == pytest.approx(n**2 / 2 * (16 * 0.55e-9 + 1.7e-9), rel=0.02)
    point = story["own"][0]
    assert store + allgather + loops + rest == pytest.approx(point["before_s"] - point["after_s"])


def test_the_savings_are_no_data_rows() -> None:
    lines = in_process("gallery", "ncclx", "-np", 16, "--draws", 0).out.decode().splitlines()
    assert [line[0] for line in lines if "through a TCPStore" in line] == ["#"]


@pytest.mark.full
def test_the_manual_shows_the_savings_that_are_printed() -> None:
    printed = in_process("gallery", "ncclx", "-np", 98304, "--draws", 0).out.decode()
    page = (CHECKOUT / "docs/guides/first-steps.md").read_text()
    rows = page.split("| One change after another")[1].partition("\n\n")[0].splitlines()[2:]
    assert len(rows) == 4
    for row in rows:
        assert " ".join(row.replace("|", "").split()) in " ".join(printed.split())


def assert_story_runs(name: str, folder: Path) -> None:
    """Run a story at its published sizes, and then the command that it suggests."""
    emucoll = Commands(folder)
    for words in (["gallery", name], shlex.split(STORIES[name].info.command)[1:]):
        with emucoll.start(*words, "--json") as running:
            assert running.end(within_s=400).document["ok"]


@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", [name for name in STORIES if name not in ("ncclx", "new-group")])
def test_a_story_runs_at_its_published_sizes(name: str, tmp_path: Path) -> None:
    """The study `gallery` also runs the two stories that take minutes."""
    assert_story_runs(name, tmp_path)


def test_a_story_is_saved_with_its_chart(tmp_path: Path) -> None:
    ended = in_process("gallery", "Open_MPI", "--out", tmp_path / "story")
    rows = [line.split() for line in ended.out.decode().splitlines() if not line.startswith("#")]
    published, own, low, high = map(float, rows[0][3:7])
    assert (published, low < own < high) == (0.18, True)
    assert (rows[2][1], rows[2][-1]) == ("ratio", "MISS")
    assert [row[-2] for row in rows] == ["reconstructed"] * 3
    page = (tmp_path / "story" / "gallery.html").read_text()
    assert "before, published" in page
    for text in (ended.out.decode(), page):
        assert "The times are reconstructed. The simulated requests follow the source" in text
    verdict = " ".join(ended.out.decode().rpartition("#\n")[2].replace("#", "").split())
    close = sum(row[-1] == "ok" for row in rows)
    assert f"for {close} of the 3 published figures" in verdict


def test_a_size_without_a_published_figure_is_not_called_reconstructed() -> None:
    (story,) = gallery(GallerySpec(name="open-mpi", n=(32,), draws=0)).stories
    assert [row[-2:] for row in story_table(story).rows] == [("-", "-")] * 3


def test_misses() -> None:
    assert compare_with_published(8, Timing(14), Timing(1.4), Point(8, 10, 1)).misses == []
    assert compare_with_published(8, Timing(16), Timing(1.6), Point(8, 10, 1)).misses == [
        "before",
        "after",
    ]
    assert compare_with_published(8, Timing(14), Timing(0.7), Point(8, 10, 1)).misses == ["ratio"]


def test_a_story_too_large_for_the_machine() -> None:
    with pytest.raises(PreflightRefused, match=r"memory.*-np with at most 1024"):
        check_memory(STORIES["libuv"], 98304, Machine(memory_available_bytes=2 << 20))


@pytest.mark.parametrize(
    ("words", "why"),
    [
        ("gallery glo", "did you mean 'gloo'"),
        ("gallery new-group -np 7", "a multiple of 2"),
        ("gallery all -np 16", "a multiple of 1024"),
        ("gallery gloo -np 1M", "a larger cluster"),
        ("run -np 98304 --plan pytorch --groups tp=8,dp=* --group-barrier on", "emucoll project"),
    ],
)
def test_invalid_options_are_refused(words: str, why: str) -> None:
    ended = in_process(*words.split(), "--json")
    assert ended.exit_code == 2
    assert why in ended.error["what"]


@pytest.mark.ci
def test_a_projection_names_the_dominant_kind_and_the_laws() -> None:
    words = "--plan pytorch-2.15 -np 256 --groups tp=2,dp=128 --group-barrier on --draws 0 --json"
    words += " --no-advice"
    (plan,) = in_process("project", "--cluster", "h100-roce-16k", *words.split()).document["plans"]
    many, few = (each["laws"] for each in plan["groups"])
    assert (plan["dominant_kind"], plan["group_init"]) == ("tp", "new_group")
    assert (many["requests"], few["requests"], many["descriptors"]) == ("n²", "n", "n")


@pytest.mark.ci
def test_unequal_hosts_keep_the_laws(emucoll: Commands) -> None:
    words = "--plan nccl-2.31.2 -np 4096 --ranks-per-host 7,8,8 --draws 0 --json --no-advice"
    (plan,) = emucoll("project", "--cluster", "h100-roce-16k", *words.split()).document["plans"]
    assert {each["name"]: each["law"] for each in plan["phases"]}["bootstrap.ring"] == "n"
