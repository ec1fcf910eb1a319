"""Child processes and C libraries in a real job's folder, with and without namespaces."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.cli.command import Ended
from tests.interop.fetch import FetchError, fetch_file_libraries
from tests.interop.script_runs import Scripts, torch_environment
from tests.namespaces import AS_ORDINARY_USER, WITHOUT_NAMESPACES, require_overlays, with_mounts
from tests.unit.runtime.layer.folders import contents

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]
full = pytest.mark.full

PREFIXES = {"as it is": (), "ordinary user": AS_ORDINARY_USER, "forbidden": WITHOUT_NAMESPACES}
CONFINED = ["ordinary user", pytest.param("as it is", marks=full)]
PREAMBLE = """\
import os, subprocess, torch, torch.distributed as dist
dist.init_process_group("gloo")
if dist.get_rank(): raise SystemExit
"""
REAL_FILES = {
    "out/model.pt2": b"real export",
    "out/last.pt": b"real weights",
    "ckpt/step_200/model.pt": b"real step",
    "settings.txt": b"old",
    "helper.sh": b"cat settings.txt",
}
ROTATE = """
    import h5py
    os.replace("out/last.pt", "out/previous.pt")
    with h5py.File("out/last.pt", "w") as file:
        file["weights"] = [1, 2]
"""
STALE = """
    open("settings.txt", "w").write("new")
    print("the helper read", subprocess.check_output(["sh", "helper.sh"], text=True))
"""
ORDINARY = """
    import h5py, pyarrow.csv, pyarrow.parquet
    os.makedirs("ckpt/step_300")
    with h5py.File("ckpt/step_300/model.h5", "w") as file:
        file["weights"] = [1, 2]
    subprocess.run(["tar", "czf", "step_300.tgz", "-C", "ckpt", "step_300"], check=True)
    print(*sorted(subprocess.check_output(["tar", "tzf", "step_300.tgz"], text=True).split()))
    open("ckpt/step_300/rows.csv", "w").write("a\\n7\\n")
    subprocess.run(["grep", "-q", "--file=ckpt/step_300/rows.csv", "ckpt/step_300/rows.csv"], check=True)
    pyarrow.parquet.write_table(pyarrow.csv.read_csv("ckpt/step_300/rows.csv"), "out/model.pt2")
    print(open("out/model.pt2", "rb").read(4))
"""  # noqa: E501
WRITERS = """
    from safetensors.torch import load_file, save_file
    from torch.package import PackageExporter, PackageImporter
    program = torch.export.export(torch.nn.Linear(4, 4), (torch.ones(1, 4),))
    torch.export.save(program, "out/model.pt2")
    print(torch.export.load("out/model.pt2").module()(torch.ones(1, 4)).shape)
    with PackageExporter("out/last.pt") as package:
        package.save_text("notes", "step", "300")
    print(PackageImporter("out/last.pt").load_text("notes", "step"))
    save_file({"w": torch.ones(100_000)}, "model.safetensors")
    save_file(load_file("model.safetensors"), "model.safetensors", metadata={"step": "2"})
    print(load_file("model.safetensors")["w"].sum().item())
"""


class Job:
    """The folder of a real job, in which commands run with or without namespaces."""

    def __init__(self, folder: Path, how: str) -> None:
        require_overlays(folder)
        self.scripts, self.prefix = Scripts(folder), PREFIXES[how]
        self.folder = self.scripts.folder
        try:
            libraries = torch_environment(fetch_file_libraries())
        except FetchError as error:
            pytest.skip(str(error))
        self._environment = self.scripts.environment() | libraries
        self._environment["TORCHINDUCTOR_CACHE_DIR"] = str(folder / "cache")
        for name, content in REAL_FILES.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_bytes(content)

    def command(self, command: str, *arguments: Any) -> Ended:
        popen = {"cwd": self.folder, "env": self._environment, "prefix": self.prefix}
        return self.scripts.commands(*command.split(), "--json", *arguments, **popen)

    def run(self, body: str) -> Ended:
        script = self.scripts.write(body, preamble=PREAMBLE)
        return self.command("run", "-np", 16, "--real-ranks", 0, "--script", script)

    def files(self) -> dict[str, object]:
        found = contents(self.folder)
        return {name: found[name] for name in found if not name.endswith((".py", ".pyc"))}

    def printed_without_emucoll(self) -> list[str]:
        """Run the latest script for real."""
        variables = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
        environment = os.environ | self._environment | variables | {"GLOO_SOCKET_IFNAME": "lo"}
        command = sys.executable, "train.py"
        return subprocess.check_output(
            command, cwd=self.folder, env=environment, text=True
        ).splitlines()


def printed(ended: Ended) -> list[str]:
    lines = (line for line in ended.err.splitlines() if line.startswith("[rank 0] "))
    return [line.removeprefix("[rank 0] ") for line in lines if "triton not found" not in line]


@pytest.mark.parametrize("how", CONFINED)
def test_confined_native_code_does_what_it_would_and_harms_nothing(
    how: str, tmp_path: Path
) -> None:
    job = Job(tmp_path, how)
    ended = job.run(ROTATE + STALE + ORDINARY + WRITERS)
    assert ended.document["error"] is None and ended.warnings.keys() == {"script-commands"}
    assert job.files() == REAL_FILES
    assert printed(ended) == job.printed_without_emucoll()


@pytest.mark.full
def test_pytorchs_writers_use_the_layer_without_a_namespace(tmp_path: Path) -> None:
    job = Job(tmp_path, "forbidden")
    ended = job.run(WRITERS)
    assert ended.document["error"] is None and ended.warnings.keys() == {"read-only"}
    assert job.files() == REAL_FILES
    assert printed(ended) == ["torch.Size([1, 4])", "300", "100000.0"]


@full
def test_without_a_namespace_a_c_library_cannot_overwrite_the_weights(tmp_path: Path) -> None:
    job = Job(tmp_path, "forbidden")
    ended = job.run(ROTATE)
    assert job.files() == REAL_FILES
    assert ended.exit_code == 4 and "out is read-only for native code" in ended.error["cause"]


def test_without_a_namespace_a_stale_read_is_undecided(tmp_path: Path) -> None:
    job = Job(tmp_path, "forbidden")
    ended = job.run(STALE)
    assert ended.exit_code == 4 and "the real settings.txt" in ended.error["cause"]


@full
def test_without_a_namespace_the_changes_of_an_earlier_run_count_too(tmp_path: Path) -> None:
    job = Job(tmp_path, "forbidden")
    assert job.run('open("settings.txt", "w").write("new")').exit_code == 0
    assert job.run('os.system("sh helper.sh")').exit_code == 4


@full
@pytest.mark.parametrize(
    ("command", "exit_code"),
    [
        ("echo new > foreign.txt", 4),
        ("perl -e 'rename q(ckpt), q(old) or die $!'", 4),
        ("exit 3", 1),
    ],
)
def test_a_limit_of_the_overlay_is_not_the_scripts_failure(
    command: str, exit_code: int, tmp_path: Path
) -> None:
    if os.geteuid() != 0:
        pytest.skip("only root can make a file of another owner")
    job = Job(tmp_path, "ordinary user")
    (foreign := job.folder / "foreign.txt").write_text("real")
    foreign.chmod(0o666)
    os.chown(foreign, 4321, 4321)
    ended = job.run(f"assert os.system({command!r}) == 0")
    assert (ended.exit_code, foreign.read_text()) == (exit_code, "real")


UNCOVERED = (
    "cd .. && mkdir a one two volume && mount -t tmpfs none volume && cd volume && "
    "mkdir lower upper work upper2 work2 && "
    "mount -t overlay -o userxattr,lowerdir=lower,upperdir=upper,workdir=work none ../one && "
    "mount -t overlay -o userxattr,lowerdir=../one,upperdir=upper2,workdir=work2 none ../two && "
    "mount -t tmpfs -o ro none ../a && cd ../work && echo real > ../two/model.h5"
)
"""The kernel stacks at most two overlays, so it refuses a third on `two`. `a` is read-only."""


@pytest.mark.full
@pytest.mark.parametrize(
    ("body", "exit_code"),
    [
        ("os.system(f'echo new > {two}/model.h5')", 4),
        pytest.param("import h5py; h5py.File(f'{two}/model.h5', 'w')", 4, marks=full),
        pytest.param("assert os.system(f'rm {two}/model.h5 2> /dev/null') == 0", 4, marks=full),
        pytest.param("torch.save({}, f'{two}/model.h5')", 0, marks=full),
        pytest.param("subprocess.run(['touch', '../a/new'], check=True)", 1, marks=full),
    ],
)
def test_a_refused_write_is_undecided_unless_a_real_job_could_not_write_either(
    body: str, exit_code: int, tmp_path: Path
) -> None:
    job = Job(tmp_path, "as it is")
    job.prefix = with_mounts(UNCOVERED)
    ended = job.run(f"two = os.path.abspath('../two')\n{body}")
    assert ended.exit_code == exit_code
    if exit_code == 4:
        assert f"{tmp_path}/two is read-only" in ended.error["cause"]
        assert "refuses an overlay" in ended.error["cause"]


@full
def test_native_code_that_misses_the_file_of_an_absent_rank_is_not_blamed(tmp_path: Path) -> None:
    body = """
        import pyarrow.parquet
        pyarrow.parquet.write_table(pyarrow.table({"rank": [0]}), "out/part-0.parquet")
        pyarrow.parquet.read_table("out/part-1.parquet")
    """
    ended = Job(tmp_path, "as it is").run(body)
    assert ended.exit_code == 4 and "absent ranks" in ended.error["cause"]


@full
def test_a_full_disk_is_not_the_scripts_failure(tmp_path: Path) -> None:
    (tmp_path / "state").mkdir()
    job = Job(tmp_path, "as it is")
    job.prefix = with_mounts("mount -t tmpfs -o size=4m none ../state")
    ended = job.run('assert os.system("head -c 9M /dev/zero > big 2> /dev/null") == 0')
    assert ended.exit_code in (2, 4) and "EMUCOLL_STATE" in str(ended.error)


@full
def test_a_limit_of_the_overlay_is_no_violation_of_a_program(tmp_path: Path) -> None:
    job = Job(tmp_path, "as it is")
    program = """
        import os

        def main(store, rank, world_size):
            if store.add(f"starts/{rank}", 1) > 1 and rank == 0:
                assert os.system("perl -e 'rename q(ckpt), q(old) or die $!'") == 0
            store.set(f"done/{rank}", "1")
    """
    job.scripts.write(program, "saving.py", preamble="")
    ended = job.command("ft fuzz", "-np", 2, "--program", "saving:main", "--seeds", 0)
    assert ended.exit_code == 4 and "the layer" in ended.warnings["undecided-schedules"]


MAPPING_PROGRAM = """
    import os, subprocess, torch

    def main(store, rank, world_size):
        if rank == 0:
            torch.save(torch.ones(4), "model.pt")
            assert torch.load("model.pt", mmap=True).tolist() == [1] * 4
"""
NATIVE_CALLS = """
            subprocess.run(["sh"], input=b"test -s model.pt && rm -rf out", check=True)

    os.system("echo imported > settings.txt")
"""


@pytest.mark.full
@pytest.mark.parametrize("how", CONFINED)
def test_the_search_of_a_program_and_its_replay_are_confined(how: str, tmp_path: Path) -> None:
    job = Job(tmp_path, how)
    job.scripts.write(MAPPING_PROGRAM + NATIVE_CALLS, "saving.py", preamble="")
    options = "-np", 2, "--program", "saving:main"
    searched = job.command("ft fuzz", *options, "--seeds", 0)
    replayed = job.command("run", *options, "--world", "virtual", "--private-files")
    assert (searched.exit_code, replayed.exit_code) == (0, 0)
    assert not searched.warnings and "not-confined" not in replayed.warnings
    assert job.files() == REAL_FILES


@full
def test_a_program_maps_its_own_file_without_a_namespace(tmp_path: Path) -> None:
    job = Job(tmp_path, "forbidden")
    job.scripts.write(MAPPING_PROGRAM, "saving.py", preamble="")
    ended = job.command("ft fuzz", "-np", 2, "--program", "saving:main", "--seeds", 0)
    assert (ended.exit_code, list(ended.warnings)) == (0, [])
    assert job.files() == REAL_FILES


TRAINER = """
    import sys
    first = 0
    if os.path.exists("state"):
        first = int(subprocess.check_output(["sh"], input=b"cat state"))
    for step in range(first, 4):
        name = "state" if sys.argv[1] == "in-place" else "state.new"
        with open(name, "w") as file:
            file.write(str(step + 1))
        os.replace(name, "state")
        os.system("rm -rf out")
"""


@full
@pytest.mark.parametrize(("way", "exit_code"), [("in-place", 1), ("atomic", 0)])
def test_the_search_of_a_script_knows_what_native_code_has_read(
    way: str, exit_code: int, tmp_path: Path
) -> None:
    job = Job(tmp_path, "ordinary user")
    script = job.scripts.write(TRAINER, preamble=PREAMBLE)
    ended = job.command("ft fuzz", "-np", 1, "--script", script, "--", way)
    assert (ended.exit_code, job.files()) == (exit_code, REAL_FILES)
