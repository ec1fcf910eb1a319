"""No command harms the files of a real job in the folder where it runs a script."""

import os
import random
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.cli.command import send
from tests.interop.fetch import FetchError, fetch_trainers
from tests.interop.script_runs import Scripts, torch_environment, torchrun
from tests.repositories import commit
from tests.unit.runtime.layer.folders import contents

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]

UNCONFINED = {"EMUCOLL_CONFINE": "off"}
ROTATING = """
    import glob, sys
    step = int(open("ck/latest").read())
    assert step == int(sys.argv[1]) and torch.load(f"ck/step_{step}.pt") == step
    open(f"logs/rank{rank}.jsonl", "a").write("emulated\\n")
    for step in range(step + 1, step + 1 + int(sys.argv[2])):
        dist.barrier()
        torch.save(step, f"ck/rng_{rank}.pth")
        if rank == 0:
            old = glob.glob("ck/step_*.pt")
            torch.save(step, f"ck/step_{step}.pt")
            open("ck/latest", "w").write(str(step))
            for path in old: os.remove(path)
    dist.barrier()
"""


class RealJob:
    """The folder of a real job of 16 ranks, which has saved its step 1000."""

    def __init__(self, folder: Path) -> None:
        self.scripts = Scripts(folder)
        self.scripts.write(ROTATING)
        for name in ("ck", "logs"):
            (self.scripts.folder / name).mkdir()
        save = "import torch; torch.save(1000, 'ck/step_1000.pt')"
        environment = os.environ | torch_environment()
        subprocess.run(
            [sys.executable, "-c", save], cwd=folder / "work", env=environment, check=True
        )
        (self.scripts.folder / "ck/latest").write_text("1000")
        for rank in range(16):
            (self.scripts.folder / f"ck/rng_{rank}.pth").write_text("real")
            (self.scripts.folder / f"logs/rank{rank}.jsonl").write_text("real\n")
        self._checkpoint = contents(self.scripts.folder / "ck")

    def assert_unharmed(self) -> None:
        assert contents(self.scripts.folder / "ck") == self._checkpoint
        assert list(contents(self.scripts.folder / "logs").values()) == [b"real\n"] * 16


def test_a_real_checkpoint_stays_and_emulated_runs_go_on_from_their_own(tmp_path: Path) -> None:
    job = RealJob(tmp_path)
    for n, step in ((8, 1000), (16, 1002)):
        ended = job.scripts.command("run", "-np", n, "--script", "train.py", "--", step, 2)
        changes = ended.document["script"]["file_changes"]
        assert ended.exit_code == 0 and Path(changes["kept_apart"]).is_dir()
        assert changes["removed"] == [f"ck/step_{step}.pt"]
        assert {"ck/latest", "ck/rng_0.pth"} <= set(changes["overwritten"])
    job.assert_unharmed()
    (log,) = Path(changes["kept_apart"]).rglob("rank0.jsonl")
    assert log.read_text() == "real\nemulated\nemulated\n"


COMMANDS = {
    "run": ("-np", 64),
    "profile": ("-np", "16,32,64"),
    "sweep": ("-np", "16,32", "--repeat", 1, "--out", "../sweep"),
    "check": ("-np", "16", "--base", "main"),
    "project": ("-np", "16,32", "--cluster", "h100-roce-98k"),
}


def prepare(command: str, folder: Path, steps: int) -> tuple[RealJob, tuple[object, ...]]:
    job = RealJob(folder)
    (job.scripts.folder / ".gitignore").write_text("ck\nlogs\ncache\n")
    commit(job.scripts.folder, {})
    return job, (command, *COMMANDS[command], "--script", "train.py", "--", 1000, steps)


@pytest.mark.full
@pytest.mark.parametrize("command", ["profile", "sweep", "project", "check"])
def test_each_run_of_a_command_starts_from_the_real_checkpoint(
    command: str, tmp_path: Path
) -> None:
    job, arguments = prepare(command, tmp_path, steps=2)
    ended = job.scripts.command(*arguments)
    assert "removed ck/step_1000.pt" in ended.warnings["files-changed"]
    assert "AssertionError" not in ended.out.decode() and "Error:" not in ended.out.decode()
    job.assert_unharmed()


@pytest.mark.full
@pytest.mark.parametrize("command", ["run", "profile", "sweep", "check"])
def test_a_command_that_ends_at_a_random_moment_harms_nothing(command: str, tmp_path: Path) -> None:
    job, arguments = prepare(command, tmp_path, steps=300)
    scripts, chance = job.scripts, random.Random(command)
    options = {"cwd": scripts.folder, "env": scripts.environment()}
    for ending in ("ctrl-c", "kill", "kill all"):
        subprocess.run(["rm", "-rf", tmp_path / "sweep", *scripts.state.glob("files/work-*")])
        earlier = set(scripts.state.glob("files/running/*"))
        with scripts.commands.start(*arguments, **options) as running:

            def is_saving(earlier: set[Path] = earlier) -> bool:
                layers = set(scripts.state.glob("files/running/*")) - earlier
                return any(
                    Path(f"{tree}{scripts.folder}/ck").exists()
                    for layer in layers
                    for tree in layer.glob("*/.emucoll-tree")
                )

            running.until(is_saving)
            time.sleep(chance.uniform(0, 3))  # any moment has to do
            if ending == "kill all":
                running.kill()
            else:
                send(running.process.pid, signal.SIGINT if ending == "ctrl-c" else signal.SIGKILL)
                running.process.wait()
        job.assert_unharmed()


@pytest.mark.full
def test_a_verdict_begins_with_a_checkpoint_that_a_child_process_has_changed(
    tmp_path: Path,
) -> None:
    job = RealJob(tmp_path)
    script = job.scripts.write("rank or os.system('rm ck/step_1000.pt')")
    options = {"cwd": job.scripts.folder, "env": job.scripts.environment() | UNCONFINED}
    ended = job.scripts.commands.on_terminal("run", "-np", 16, "--script", script, **options)
    assert ended.out.decode().startswith("CHANGED  ck/step_1000.pt changed during the run")


@pytest.mark.full
def test_native_code_that_misses_a_private_file_is_not_blamed(tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    body = """
        import subprocess
        open("data/list.txt", "w").close()
        subprocess.run("cd data && cat *.txt", shell=True, check=True)
    """
    (scripts.folder / "data").mkdir()
    options = ("-np", 16, "--real-ranks", 0, "--script", scripts.write(body))
    ended = scripts.command("run", *options, env=scripts.environment() | UNCONFINED)
    assert ended.exit_code == 4 and "EMUCOLL_DIRECT" in ended.error["cause"]
    shutil.rmtree(ended.document["script"]["file_changes"]["kept_apart"])
    direct = scripts.environment() | UNCONFINED | {"EMUCOLL_DIRECT": "data"}
    assert scripts.command("run", *options, env=direct).exit_code == 0


@pytest.mark.full
def test_a_large_file_can_be_mapped_but_not_changed_in_place(tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    with open(data := scripts.folder / "tokens.bin", "wb") as file:
        file.truncate(1 << 30)
    body = """
        import numpy as np
        np.memmap("tokens.bin", np.uint8)[0] = 1
        torch.from_file("tokens.bin", True, 8, dtype=torch.uint8)[1] = 1
        open("tokens.bin", "r+b")
    """
    ended = scripts.run(body, np=16)
    assert (ended.exit_code, ended.error["code"]) == (2, "cannot-emulate")
    assert "train.py:7" in ended.error["what"] and "does not copy" in ended.error["what"]
    assert data.stat().st_blocks == 0


@pytest.mark.full
def test_a_stale_file_is_hidden_and_stays(tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    body = """
        import sys
        if sys.argv[1] == "save": torch.save(n, f"state-{rank}.pt")
        dist.barrier()
        assert torch.load("state-5.pt") == n
    """
    for n, ranks, mode in ((16, "5,6", "save"), (32, "7,8", "save"), (32, "7,8", "load")):
        assert scripts.run(body, "--real-ranks", ranks, "--", mode, np=n).exit_code == 0
    assert list(scripts.state.rglob("state-5.pt"))


@pytest.mark.full
@pytest.mark.parametrize("kind", ["hugging-face", "lightning", "dcp"])
def test_a_real_trainer_resumes_at_its_own_step_with_its_own_weights(
    kind: str, tmp_path: Path
) -> None:
    try:
        variables = torch_environment(*fetch_trainers())
    except FetchError as error:
        pytest.skip(str(error))
    scripts, script = Scripts(tmp_path), Path(__file__).with_name("trainers") / "rotating.py"
    variables |= dict.fromkeys(("TORCHINDUCTOR_CACHE_DIR", "HF_HOME", "TMPDIR"), str(tmp_path))
    variables |= {"HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo"}

    def states(output: str) -> list[tuple[str, str]]:
        return re.findall(r"(?:began|ended) at step (\d+) with weights (\S+)", output)

    def run_real_job(steps: int) -> list[tuple[str, str]]:
        command = (*torchrun(2), script, kind, str(steps))
        options = {"cwd": scripts.folder, "env": os.environ | variables}
        return states(subprocess.check_output(command, text=True, **options))

    _, saved = run_real_job(2)
    before = contents(scripts.folder / "out")
    for first, last in ((2, 4), (4, 5)):
        ended = scripts.command(
            "run", "-np", 64, "--script", script, "--", kind, last, env=variables
        )
        assert ended.document["error"] is None and "real-files-changed" not in ended.warnings
        assert [step for step, _ in states(ended.err)[-2:]] == [str(first), str(last)]
        assert ended.document["script"]["file_changes"]["removed"]
    assert contents(scripts.folder / "out") == before
    assert run_real_job(3)[0] == saved == ("2", saved[1])


@pytest.mark.full
def test_shared_memory_is_removed_if_the_fork_server_is_too_slow_to_end(tmp_path: Path) -> None:
    name = f"kept-by-{os.getpid()}"
    body = f"""
        import signal
        from multiprocessing.shared_memory import SharedMemory
        from multiprocessing import resource_tracker
        resource_tracker.register = lambda *_: None
        memory = SharedMemory("{name}", create=True, size=8)
        os.kill(os.getppid(), signal.SIGSTOP)
    """
    assert Scripts(tmp_path).run(body, np=1).document["error"] is None
    assert not list(Path("/dev/shm").glob(f"*{name}"))
