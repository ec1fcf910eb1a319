"""What all ranks of a script do with files, and how a script resumes from its checkpoints."""

import hashlib
import io
import os
import re
import shutil
import subprocess
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from tests.interop.script_runs import SLOW_IMPORTS, Scripts, torch_environment, torchrun

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]

RESUMING = Path(__file__).with_name("resuming_script.py")


def rows_by_line(document: dict[str, Any]) -> dict[str, dict[str, Any]]:
    assert document["error"] is None
    return {row["location"]: row for row in document["script"]["storage"]}


def digests(folder: Path) -> dict[str, str]:
    files = (path for path in folder.rglob("*") if path.is_file())
    return {str(path): hashlib.sha256(path.read_bytes()).hexdigest() for path in files}


@pytest.mark.full
def test_the_files_of_all_ranks_are_counted_by_line(tmp_path: Path) -> None:
    body = """
        if rank == 0: open("weights", "wb").write(bytes(1_000_000))
        dist.barrier()
        assert len(open("weights", "rb").read()) == 1_000_000
        for _ in range(100): os.stat("weights")
        open(f"log-{rank}.txt", "w").write("started")
        if rank % 8 == 0: open("weights", "rb").read()
        import tempfile; tempfile.TemporaryFile().write(bytes(1000))
        dist.barrier()
        assert set(os.listdir()) >= {f"log-{r}.txt" for r in range(n)}
    """
    scripts, n = Scripts(tmp_path), 4096
    cluster = "h100-roce-98k+storage.metadata_rate=1000"
    document = scripts.run(body, "--cluster", cluster, np=n).document
    rows = rows_by_line(document)
    written, read, checked, logged, by_host, local = (
        rows[f"train.py:{line}"] for line in (4, 6, 7, 8, 9, 10)
    )
    assert (written["written_bytes"], written["opens"]) == (10**6, 1)
    assert (read["read_bytes"], read["opens"], read["same_file"]) == (n * 10**6, n, "weights")
    assert (checked["metadata_calls"], checked["seconds"]) == (100 * n, 100 * n / 1000)
    assert (logged["creates"], logged["written_bytes"], logged["same_folder"]) == (n, 7 * n, ".")
    assert by_host["read_bytes"] == n // 8 * 10**6
    assert (local["is_local"], local["written_bytes"]) == (True, 1000 * n)
    phases = {phase["name"]: phase["mean_s"] for phase in document["phases"]}
    assert document["total_s"] > phases["storage"] > checked["seconds"]
    assert len(list(scripts.kept.glob("log-*"))) == len(document["script"]["real_ranks"])


@pytest.mark.full
def test_a_checkpoint_loads_in_a_later_run_with_another_mesh(tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    for n, arguments in ((256, ("save", 1)), (48, ("load", 2))):
        options = ("-np", n, "--script", RESUMING, "--", "saved", "dcp", *arguments)
        document = scripts.command("run", *options).document
        assert document["error"] is None
    assert "guessed-files" in {warning["code"] for warning in document["warnings"]}
    assert 0 < len(list(scripts.kept.glob("saved/*.distcp"))) < 24


@pytest.mark.full
def test_the_files_of_absent_ranks_hold_their_own_numbers(tmp_path: Path) -> None:
    body = """
        import json, pathlib
        os.makedirs(own := f"saved/host{rank // 8}_gpu{rank % 8}", exist_ok=True)
        torch.save({"rank": rank, "name": f"shard {rank}", "data": torch.ones(9)}, f"{own}/s.pt")
        pathlib.Path(f"saved/{rank:05}.json").write_text(json.dumps({"next": 3 * rank + 1}))
        dist.barrier()
        paths = sorted(pathlib.Path("saved").glob("*/s.pt"))
        states = sorted((s["rank"], s["name"], s["data"].sum()) for s in map(torch.load, paths))
        assert states == [(r, f"shard {r}", 9) for r in range(n)]
        assert json.load(open("saved/00077.json")) == {"next": 232}
        assert not os.path.exists(f"saved/{n:05}.json")
        assert torch.load("saved/host9_gpu5/s.pt", mmap=True)["rank"] == 77
        dist.barrier()
        if rank == 0:
            import shutil
            shutil.unpack_archive(shutil.make_archive("all", "tar", "saved"), "unpacked")
            shutil.copytree("saved", "copied")
            for copy in ("unpacked", "copied"):
                assert json.load(open(f"{copy}/00001.json")) == {"next": 4}
            for path in list(pathlib.Path("saved").glob("*.json")): path.unlink()
    """
    assert Scripts(tmp_path).run(body, np=128).document["error"] is None


@pytest.mark.full
def test_loading_all_shards_counts_their_memory_without_needing_it(tmp_path: Path) -> None:
    body = """
        import glob, resource
        torch.save(torch.zeros(1 << 20), f"shard-{rank}.pt")
        dist.barrier()
        shards = [torch.load(path) for path in glob.glob("shard-*.pt")]
        assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss < 1 << 20  # KiB
    """
    document = Scripts(tmp_path).run(body, np=1024).document
    # Python fills its buffer anew after each of the few seeks that an archive needs.
    bytes_per_load = rows_by_line(document)["train.py:7"]["read_bytes"] / 1024**2
    assert 0 <= bytes_per_load - (4 << 20) < 5 * io.DEFAULT_BUFFER_SIZE
    assert document["script"]["peak_rss_bytes"] == pytest.approx(1 << 32, rel=0.1)


@pytest.mark.full
def test_a_late_rank_does_not_resume_from_the_future(tmp_path: Path) -> None:
    body = """
        dist.barrier(dist.new_subgroups(8)[0])  # no earlier rank has answered for its host
        first = int(open("latest").read())
        assert sorted(os.listdir("saved")) == [str(first)] == ["3"]
        dist.barrier()
        os.makedirs(f"saved/{first + 1}", exist_ok=True)
        if rank == 0: open("latest", "w").write(str(first + 1))
        dist.all_gather_object([None] * n, max(rank, 700))
    """
    scripts = Scripts(tmp_path)
    (scripts.folder / "saved" / "3").mkdir(parents=True)
    (scripts.folder / "latest").write_text("3")
    document = scripts.run(body).document
    assert document["error"] is None
    assert any(rank["why"].endswith("train.py:10") for rank in document["script"]["ranks"])
    assert "script-repeated" not in {warning["code"] for warning in document["warnings"]}


REPEATED = """
    import contextlib, pathlib
    latest, first = pathlib.Path("latest"), 0
    with contextlib.suppress(FileNotFoundError): first = int(latest.read_text())
    dist.barrier()
    if rank == 0: latest.write_text(str(first + 1)); os.mkdir("saved")
    rank or open("config", "w").write(5000 * " ")  # too large for its old version to be kept
    dist.barrier()
    open("config").close()  # a late rank fails here, so the script runs again
    dist.barrier()
    rank or os.remove("config")
    dist.all_reduce(torch.ones(1, device="cuda"))
    assert int(latest.read_text()) == first + 1 and os.listdir("saved") == []
"""


@pytest.mark.full
@pytest.mark.parametrize("before", [None, "3", "3".ljust(100_000)], ids=["none", "small", "large"])
def test_a_repeated_script_does_not_resume_from_its_first_run(
    before: str | None, tmp_path: Path
) -> None:
    scripts = Scripts(tmp_path)
    if before:
        (scripts.folder / "latest").write_text(before)
    ended = scripts.run(f"{REPEATED}    assert first == {int(before or 0)}")
    assert ended.exit_code == 0 and "script-repeated" in ended.warnings
    assert int((scripts.kept / "latest").read_text()) == int(before or 0) + 1


def run_real_job(scripts: Scripts, n: int, *arguments: object) -> Counter[str]:
    """Run the script under torchrun, and return what strace sees of the folder `real`."""
    if shutil.which("strace") is None:
        pytest.skip("strace is not installed")
    log = scripts.folder / "trace"
    calls = "trace=openat,read,write,writev,pread64"
    strace = ("strace", "-ff", "-y", "-s0", "--seccomp-bpf", "-e", calls, "-o", log)
    environment = os.environ | torch_environment() | {"TMPDIR": str(scripts.folder)}
    environment |= {"GLOO_SOCKET_IFNAME": "lo"}
    command = (*strace, *torchrun(n, SLOW_IMPORTS), RESUMING, "real", *arguments)
    subprocess.run(list(map(str, command)), cwd=scripts.folder, env=environment, check=True)
    seen = Counter[str]()
    for path in scripts.folder.glob("trace.*"):
        for line in path.read_text().splitlines():
            if found := re.fullmatch(r"(\w+)\(\d+<[^>]*/real/.* = (\d+)", line):
                seen["read_bytes" if "read" in found[1] else "written_bytes"] += int(found[2])
            elif re.fullmatch(r"openat\(.* = \d+<[^>]*/real/.*", line):
                seen["opens"] += 1
                seen["creates"] += "O_CREAT" in line
        path.unlink()
    return seen


@pytest.mark.full
@pytest.mark.parametrize("n", [8, 16])
def test_bytes_and_files_are_those_that_strace_sees(tmp_path: Path, n: int) -> None:
    scripts = Scripts(tmp_path)
    for kind in ("dcp", "per-rank"):
        seen = run_real_job(scripts, n, kind, "saveload", 2)
        options = ("-np", n, "--script", RESUMING, "--", f"emulated-{kind}", kind, "saveload", 2)
        document = scripts.command("run", *options).document
        assert document["error"] is None
        assert len(document["script"]["real_ranks"]) < n
        rows = [row for row in document["script"]["storage"] if not row["is_local"]]
        counted = {name: sum(row[name] for row in rows) for name in seen}
        assert len(seen) == 4
        assert counted == pytest.approx(dict(seen), rel=0.1)


@pytest.mark.full
@pytest.mark.parametrize("kind", ["dcp", "per-rank"])
def test_the_checkpoint_of_a_real_job_is_loaded_and_never_changed(
    tmp_path: Path, kind: str
) -> None:
    scripts = Scripts(tmp_path)

    def run(n: int, mode: str) -> Any:
        return scripts.command("run", "-np", n, "--script", RESUMING, "--", "real", kind, mode, 1)

    assert run(16, "save").exit_code == 0  # a trial run has used the folder before
    run_real_job(scripts, 4, kind, "save", 1)
    before = digests(folder := scripts.folder / "real")
    loaded = run(64 if kind == "dcp" else 4, "load").document
    assert loaded["error"] is None
    assert "guessed-files" not in {warning["code"] for warning in loaded["warnings"]}
    assert run(64, "save").exit_code == run(64, "load").exit_code == 0
    removed = scripts.run("import shutil; rank or shutil.rmtree('real')", np=16).document
    assert removed["error"] is None
    assert digests(folder) == before
    shutil.rmtree(removed["script"]["file_changes"]["kept_apart"])
    # Nothing is invented for a file that a real checkpoint has lost.
    (lost := next(folder.glob("*[_-]3[_.]*"))).unlink()
    assert lost.name in run(4, "load").error["what"]


@pytest.mark.full
def test_a_run_that_ends_during_a_save_does_not_lock_its_folder(tmp_path: Path) -> None:
    body = """
        import sys
        files = [open(f"part-{rank}-{index}.pt", "wb") for index in range(2)]
        if sys.argv[1] == "crash": os.abort()
    """
    scripts = Scripts(tmp_path)
    endings = [scripts.run(body, "--", mode, np=64).exit_code for mode in ("crash", "finish")]
    assert endings == [4, 0]  # an abort is undecided, since the emulated GPU may be its cause


@pytest.mark.full
def test_the_folders_of_a_real_jobs_ranks_are_protected(tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    body = """
        import sys
        if rank:  # so rank 0 has overwritten its file before the others look at theirs
            dist.barrier()
        os.makedirs(own := f"{sys.argv[1]}/rank{rank}", exist_ok=True)
        torch.save(os.getpid(), f"{own}/model.pt")
        if not rank:
            dist.barrier()
    """
    (real := scripts.folder / "real" / "rank0").mkdir(parents=True)
    (real / "model.pt").write_text("trained")
    endings = [scripts.run(body, "--", name, np=16).exit_code for name in ("own", "own", "real")]
    assert endings == [0, 0, 0]
    assert [path.read_text() for path in real.parent.rglob("*.pt")] == ["trained"]


@pytest.mark.full
def test_what_is_damaged_in_a_checkpoint_is_named(tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    options = ("-np", 64, "--script", RESUMING, "--", "saved", "dcp")
    for _ in range(2):  # its own checkpoint may be overwritten
        assert scripts.command("run", *options, "save", 1).exit_code == 0
    for name in ("__37_0.distcp", ".emucoll-ranks.json"):
        (scripts.kept / "saved" / name).write_text("{")
        ended = scripts.command("run", *options, "load", 1)
        assert ended.exit_code == 4
        assert name in ended.error["cause"]


@pytest.mark.full
@pytest.mark.parametrize(
    "write", ["torch.save(data, 'full')", "torch.save(data, open('full', 'wb'))"]
)
def test_a_full_disk_is_not_the_fault_of_the_script(tmp_path: Path, write: str) -> None:
    scripts = Scripts(tmp_path)
    (scripts.folder / "full").symlink_to("/dev/full")
    ended = scripts.run(f"data = torch.ones(1 << 20)\n{write}", np=16)
    assert (ended.exit_code, ended.error["code"]) == (2, "does-not-fit")
    assert "the disk is full" in ended.error["what"]


@pytest.mark.full
def test_the_time_of_a_step_is_told_from_that_of_the_start(tmp_path: Path) -> None:
    body = """
        import time
        time.sleep(100)
        weight = torch.ones(4, device="cuda", requires_grad=True)
        optimizers = [torch.optim.SGD([weight], lr=0.1) for _ in range(2)]
        for number in range(5):
            weight.sum().backward()
            time.sleep(7)
            if number == 2: time.sleep(30)
            for optimizer in optimizers: optimizer.step()
    """
    steps = Scripts(tmp_path).run(body, np=16).document["script"]["steps"]
    assert (steps["count"], steps["slowest_location"]) == (5, "train.py:10")
    assert steps["step_s"] - steps["step_cpu_s"] == pytest.approx(7)
    assert steps["once_s"] == pytest.approx(130, rel=0.05)


@pytest.mark.full
def test_two_steps_are_too_few_to_separate_what_happens_once(tmp_path: Path) -> None:
    """DDP broadcasts the order of its buckets in the second step, and never again."""
    body = """
        import sys
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4).cuda())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for _ in range(int(sys.argv[1])):
            model(torch.ones(4, device="cuda")).sum().backward()
            optimizer.step()
    """
    scripts, simulated_s, has_note = Scripts(tmp_path), {}, {}
    for count in (2, 3):
        folder = tmp_path / f"steps-{count}"
        document = scripts.run(body, "--out", folder, "--", count, np=4096).document
        steps = document["script"]["steps"]
        simulated_s[count] = steps["step_s"] - steps["step_cpu_s"]
        assert scripts.commands("report", folder).exit_code == 0
        has_note[count] = "Only the second step" in (folder / "report.html").read_text()
    assert simulated_s[2] > 2 * simulated_s[3]
    assert has_note == {2: True, 3: False}


@pytest.mark.full
def test_the_translations_of_python_are_not_on_shared_storage(tmp_path: Path) -> None:
    body = """
        import argparse; os.environ["LANGUAGE"] = "de"; argparse.ArgumentParser()
        os.path.exists("config.toml")
    """
    assert rows_by_line(Scripts(tmp_path).run(body, np=64).document).keys() == {"train.py:5"}
