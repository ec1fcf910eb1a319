"""`emucoll profile` of a user's own code, with real runs."""

import json
import re
import signal
from pathlib import Path
from typing import Any

import pytest

from tests.cli.command import CHECKOUT, Commands, is_sampled_run, send

TINY = ("-np", "2,4,6,8", "--repeat", 1, "--no-sample", "--json")


def program(name: str) -> tuple[str, str]:
    return "--program", f"tests.planted.programs:{name}"


def source_of(finding: dict[str, Any]) -> str:
    file, _, line = finding["location"].rpartition(":")
    return (CHECKOUT / file).read_text().splitlines()[int(line) - 1]


def warnings_of(document: dict[str, Any]) -> dict[str, str]:
    return {warning["code"]: warning["text"] for warning in document["warnings"]}


@pytest.mark.full
def test_an_endless_loop_in_large_jobs_is_undecided(emucoll: Commands, tmp_path: Path) -> None:
    source = "def main(store, rank, n):\n    while n > 32 and rank == 3: pass\n"
    (tmp_path / "endless.py").write_text(source)
    options = ("--program", "endless:main", "--target", 64, "--budget", "3s", "--json")
    ended = emucoll("profile", *options, cwd=tmp_path)
    assert ended.exit_code == 4, ended.err
    assert "endless.py:2" in ended.error["evidence"]


@pytest.mark.full
def test_a_program_with_real_sockets_is_answered_from_sockets_alone(emucoll: Commands) -> None:
    ended = emucoll("profile", *program("real_socket"), *TINY, "--target", 98_304, cwd=CHECKOUT)
    assert ended.exit_code == 0, ended.err
    verdict = ended.document["verdict"]
    assert (verdict["law"], verdict["kind"]) == ("n²", "measured")
    assert verdict["at_target"] == 2 * 98_304**2  # a get is a WAIT and a GET
    assert source_of(verdict).endswith("# all_read_all")
    assert "real socket at tests/planted/programs.py" in warnings_of(ended.document)["sockets-only"]
    assert ended.document["total_at_target_s"] is None
    assert {figure["kind"] for figure in ended.document["figures"]} == {"measured"}


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        ((*program("stagger"), "--steps", 4), "--steps does not apply to a run with --program"),
        ((*program("stagger"), "--plan", "ncclx"), "--plan does not apply to a run with --program"),
    ],
)
def test_options_that_do_not_go_together_are_refused(
    emucoll: Commands, flags: tuple[object, ...], says: str
) -> None:
    refused = emucoll("profile", *flags, *TINY, "--target", 64, cwd=CHECKOUT)
    assert refused.exit_code == 2
    assert says in refused.error["what"]


@pytest.mark.full
def test_a_program_that_fails_only_at_a_larger_size_has_an_error_and_a_verdict(
    emucoll: Commands,
) -> None:
    ended = emucoll("profile", *program("small_jobs_only"), *TINY, "--target", 24, cwd=CHECKOUT)
    assert ended.exit_code == 1
    assert ended.error["what"].startswith("24 ranks in virtual time")
    assert source_of(ended.document["verdict"]).endswith("# all_read_all")


@pytest.mark.full
@pytest.mark.alone
def test_a_formation_with_a_thread_is_answered_from_sockets_alone(
    emucoll: Commands, tmp_path: Path
) -> None:
    (tmp_path / "threaded.py").write_text(
        "import asyncio\n"
        "from emucoll.formation.tcpstore import TcpStoreRing\n"
        "class Threaded(TcpStoreRing):\n"
        "    async def form(self, rank, job):\n"
        "        await asyncio.to_thread(int)\n"
        "        sum(range(8192 * job.nranks**2))\n"  # well above the noise of the store's CPU time
        "        return await super().form(rank, job)\n"
    )
    sizes = ("-np", "4,8,12,16,24", "--target", 98_304, "--repeat", 3, "--no-sample")
    flags = ("--formation", "threaded:Threaded", *sizes, "--out", "kept")
    ended = emucoll("profile", *flags, cwd=tmp_path)
    assert ended.exit_code == 0, ended.err
    assert "This code cannot be simulated" in (tmp_path / "kept" / "report.html").read_text()
    document = json.loads((tmp_path / "kept" / "result.json").read_bytes())
    assert "a thread" in warnings_of(document)["sockets-only"]
    verdict = document["verdict"]
    assert (verdict["resource"], verdict["kind"]) == ("cpu", "measured")
    assert verdict["location"].startswith("threaded.py:")


@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("name", "entity"),
    [("pairs", "rank"), ("leader", "rank 0")],
)
def test_samples_find_the_line_that_computes(
    emucoll: Commands, tmp_path: Path, name: str, entity: str
) -> None:
    # On a busy machine, py-spy can miss all of a single short run.
    sizes = ("-np", "8,16,32,48,64", "--target", 256, "--repeat", 2, "--out", tmp_path)
    with emucoll.start("profile", *program(name), *sizes, "--json", cwd=CHECKOUT) as running:
        ended = running.end(800)
    verdict = ended.document["verdict"]
    assert (verdict["entity"], verdict["resource"]) == (entity, "cpu"), verdict["text"]
    assert source_of(verdict).endswith(f"# {name}")
    sampled = json.loads((tmp_path / "samples.json").read_bytes())["sampled"]
    assert "controller" not in {samples["role"] for samples in sampled}
    ranks = [samples for samples in sampled if samples["role"] == "rank"][-1]
    assert any(stack[0].startswith(f"{name} (") for stack in ranks["stacks"])
    assert not any("emucoll/" in frame for stack in ranks["stacks"] for frame in stack)


AT_SCALE = "tests.planted.at_scale"


def is_past_the_first_sizes(progress: str) -> bool:
    return re.search(r"simulating [\d,]{3,} ranks", progress) is not None


@pytest.mark.full
@pytest.mark.parametrize(("name", "exit_code"), [("overflow", 1), ("timeout", 0)])
def test_a_job_that_would_fail_says_so_first(emucoll: Commands, name: str, exit_code: int) -> None:
    # With so small a budget, the small sizes end before those that fail.
    options = ("--program", f"{AT_SCALE}:late_{name}", "--target", 24_576, "--budget", "30s")
    ended = emucoll.on_terminal("profile", *options, cwd=CHECKOUT)
    assert ended.exit_code == exit_code, ended.err
    shown = " ".join(ended.out.decode().split())
    assert shown.index("A job of 24,576 ranks would fail at") < shown.index("the bottleneck is")


@pytest.mark.full
def test_ctrl_c_leaves_the_answer_of_the_small_sizes(emucoll: Commands) -> None:
    options = ("--program", f"{AT_SCALE}:stagger", "--json")
    with emucoll.start("profile", *options, cwd=CHECKOUT) as running:
        running.until(lambda: is_past_the_first_sizes(running.err))
        assert any(map(is_sampled_run, running.processes()))
        send(running.process.pid, signal.SIGINT)
        ended = running.end()
    assert (ended.exit_code, ended.document["target_run"]["outcome"]) == (130, "not-tried")
    assert source_of(ended.document["verdict"]).endswith("# stagger")


@pytest.mark.full
def test_the_run_of_the_target_ends_with_a_killed_profile(
    emucoll: Commands, tmp_path: Path
) -> None:
    words = "profile", "--program", f"{AT_SCALE}:stagger"
    state = {"EMUCOLL_STATE": str(tmp_path / "state")}  # the next command removes the layers there
    with emucoll.start(*words, cwd=CHECKOUT, env=state) as running:
        running.until(lambda: is_past_the_first_sizes(running.err))
        assert any(map(is_sampled_run, running.processes()))
        send(running.process.pid, signal.SIGKILL)
        running.process.wait()
        running.nothing_left(within_s=10)


@pytest.mark.full
@pytest.mark.parametrize(
    "flags",
    [("--max-np", 16), ("--max-np", 16, "-np", "4..32")],
)
def test_no_job_is_larger_than_max_np(
    emucoll: Commands, tmp_path: Path, flags: tuple[object, ...]
) -> None:
    (tmp_path / "mine.py").write_text(
        "def main(store, rank, world_size):\n"
        "    store.add('ready', 1)\n"
        "    open(f'size-{world_size}', 'w').close()\n"
    )
    words = "profile", "--program", "mine:main", *flags, "--target", 4096
    emucoll(*words, cwd=tmp_path, env={"EMUCOLL_DIRECT": str(tmp_path)})
    assert max(int(file.name.removeprefix("size-")) for file in tmp_path.glob("size-*")) == 16
