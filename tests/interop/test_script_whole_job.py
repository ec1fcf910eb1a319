"""`check` of real scripts: work that moves to all ranks, stopped runs, and PyTorch's checkout."""

import shutil
from pathlib import Path
from typing import Any

import pytest

from tests.interop.fetch import TORCH, fetch_torch
from tests.interop.script_runs import PREAMBLE, Scripts
from tests.repositories import commit, write

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]
READS_GUESS = "ids = [None] * n; dist.all_gather_object(ids, os.urandom(4)[0] + os.getpid())\n"


def failed_gates(folder: Path, base: str, candidate: str, *options: object) -> dict[str, Any]:
    scripts = Scripts(folder)
    commit(scripts.folder, {"train.py": PREAMBLE + base, "settings.json": "{}"})
    scripts.write(candidate)
    ended = scripts.command("check", "--script", "train.py", "--base", "main", *options)
    return {gate["metric"]: gate for gate in ended.document["gates"] if gate["verdict"] == "fail"}


def test_what_the_whole_job_receives_and_changes(tmp_path: Path) -> None:
    body = """
        own = torch.zeros(5, device="cuda")
        parts = [own.clone() for _ in range(n)]
        dist.gather(own, parts if rank == 0 else None)
        dist.all_gather(parts, own)
        os.makedirs("out", exist_ok=True)
        open(f"out/{rank}.log", "w").close()
    """
    script = Scripts(tmp_path).run(body, "--real-ranks", "0,1,63", np=64).document["script"]
    assert [call["received_bytes"] for call in script["collectives"]] == [64 * 20, 64 * 64 * 20]
    changes = {row["location"]: row["same_path_changes"] for row in script["storage"]}
    assert changes == {"train.py:8": 64, "train.py:9": 0}


@pytest.mark.full
def test_a_folder_that_all_ranks_create_fails_but_not_a_file_that_they_read(tmp_path: Path) -> None:
    create, read = "os.makedirs('out', exist_ok=True)\n", "open('settings.json').read()\n"
    gates = failed_gates(tmp_path, f"if rank == 0: {create}", create + read, "-np", 8192)
    assert {name: gate["location"] for name, gate in gates.items()} == {
        "job.same_path_changes": "train.py:4"
    }


@pytest.mark.full
def test_calls_that_move_from_one_rank_to_all_fail_at_their_line(tmp_path: Path) -> None:
    looks = "for step in range(6): rank == 0 and os.path.exists(f'out/step-{step}.ckpt')\n"
    gates = failed_gates(tmp_path, looks, looks.replace("rank == 0 and ", ""), "-np", 64)
    assert list(gates) == ["storage.calls"]
    found = [gates["storage.calls"][key] for key in ("base", "candidate", "location")]
    assert found == [6, 6 * 64, "train.py:4"]


@pytest.mark.full
def test_a_run_that_stops_on_a_guess_is_judged_by_its_collectives(tmp_path: Path) -> None:
    stop = f"{READS_GUESS}assert not ids\n"
    base, candidate = (f"for _ in range({count}): dist.barrier()\n{stop}" for count in (1, 30))
    gates = failed_gates(tmp_path, base, candidate, "-np", 64, "--real-ranks", "0,1")
    assert gates["script.collectives"]["location"] == "train.py:4"


@pytest.mark.full
@pytest.mark.parametrize(
    ("mistake", "exit_code", "text"),
    [
        ("dist.barrier(timout=3)", 1, "timout"),
        ("dist.all_reduce(torch.ones(1))", 1, "cpu"),
        ("torch.multiprocessing.get_context('spawn').Manager()", 1, "__main__"),
        ("ids[3].upper()", 4, "cannot tell"),
    ],
)
def test_an_error_that_no_guess_can_cause_is_the_scripts(
    tmp_path: Path, mistake: str, exit_code: int, text: str
) -> None:
    ended = Scripts(tmp_path).run(READS_GUESS + mistake, "--real-ranks", "0,1", np=64)
    assert ended.exit_code == exit_code and text in ended.error["what"], ended.error


@pytest.mark.full
def test_a_checkout_of_pytorch_runs_with_the_binaries_of_the_wheel(tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    scripts.environment()  # skips the test if there is no PyTorch
    top, file = scripts.folder, "torch/distributed/collective_utils.py"
    built = shutil.ignore_patterns("*.so*", "lib", "bin", "include", "test", "__pycache__")
    for package in ("torch", "torchgen", "functorch"):
        shutil.copytree(fetch_torch() / package, top / package, ignore=built)
    (top / "torch/version.py").unlink()
    project = {"pyproject.toml": '[project]\nname = "torch"\n', "version.txt": f"{TORCH}a0\n"}
    commit(top, {**project, ".gitignore": "__pycache__\ncache\n"})
    source = (top / file).read_text()
    write(top, {file: f"{source}for _ in range(40): dist.barrier()\n"})
    driver = scripts.write("import torch.distributed.collective_utils")
    command = "check", "--script", driver, "-np", 64, "--base", "main"
    ended = scripts.command(*command)
    assert ended.exit_code == 1, ended.error
    assert ended.document["gates"][0]["location"] == f"{file}:{len(source.splitlines()) + 1}"
    write(top, {"version.txt": "2.99.0a0\n"})
    assert "a wheel of PyTorch 2.99" in scripts.command(*command).error["what"]


@pytest.mark.full
def test_memory_that_moves_to_all_ranks_fails_at_its_line(tmp_path: Path) -> None:
    body = (
        "needs_table = {}\nif needs_table:\n    table = [bytes([1]) * 4000 for _ in range(10**5)]\n"
    )
    gates = failed_gates(tmp_path, body.format("rank == 0"), body.format("True"), "-np", 64)
    gate = gates["job.typical_rss_bytes"]
    assert (gate["location"], gate["changed_line"], gate["pairs"]) == (
        "train.py:6",
        "train.py:4",
        1,
    )
    assert "script.peak_rss_bytes" not in gates


@pytest.mark.full
def test_more_memory_on_the_gpu_fails_at_its_allocation(tmp_path: Path) -> None:
    body = "copies = {}\nweights = torch.empty(copies, 2**26, device='cuda')\n"
    gates = failed_gates(tmp_path, body.format(1), body.format(4), "-np", 8)
    gate = gates["script.gpu_bytes"]
    assert gate["location"] == "train.py:5"
    assert "256 MiB to 1 GiB" in gate["note"]  # a float has four bytes


@pytest.mark.full
def test_the_files_of_a_job_are_projected_if_neither_side_runs_the_target(tmp_path: Path) -> None:
    # The pause keeps the small runs' total time within its bound.
    base = "import time; assert n < 5000; time.sleep(60)\n"
    probes = "for peer in range(n * (rank == 0)): os.path.exists(f'done-{peer}')\n"
    gates = failed_gates(tmp_path, base, base + probes)
    gate = gates["job.storage_s"]
    assert (gate["kind"], gate["location"]) == ("projection", "train.py:5")
    assert gate["candidate"] == pytest.approx(98_304 * 500e-6, rel=0.01)  # the cluster's call_time


@pytest.mark.full
def test_the_gathers_of_a_stopped_run_are_judged_at_the_target(tmp_path: Path) -> None:
    stop = f"{READS_GUESS}assert not ids\n"
    gather = "dist.all_gather_object([None] * n, 'x' * 300)\n"
    gates = failed_gates(tmp_path, stop, gather + stop, "--real-ranks", "0,1")
    gate = gates["script.collective_bytes"]
    assert gate["location"] == "train.py:4"
    assert gate["candidate"] - gate["base"] == pytest.approx(98_304 * 300, rel=0.1)
