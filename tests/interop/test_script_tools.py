"""`check`, `sweep` and the pytest plugin with real scripts."""

import shutil
import site
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.cli.command import Ended
from tests.interop.fetch import FetchError, fetch_megatron
from tests.interop.script_runs import PREAMBLE, Scripts, torch_environment
from tests.repositories import commit, pip_install, project_file, write

pytestmark = [pytest.mark.ci, pytest.mark.timeout(1200)]

ARGUMENTS = ["a,b", "c d", "--json", "--", "--script", ""]
TRAIN = f"""{PREAMBLE}import importlib, sys
assert sys.argv[1:] == {ARGUMENTS!r}
importlib.import_module("mine." + "setup").agree()
"""
SETUP = """\
import torch, torch.distributed as dist
def agree():
    dist.all_reduce(torch.zeros({floats}, device="cuda"))
"""
CHECK = """
[[runs]]
np = 64
script = "{script}"
script-args = {arguments}
real-ranks = [0, 9]

[[gates]]
exact = ["script.groups", "script.collective_bytes"]
"""


def gates_by_metric(ended: Ended) -> dict[str, dict[str, Any]]:
    return {gate["metric"]: gate for gate in ended.document["gates"]}


@pytest.mark.full
@pytest.mark.parametrize("how", ["on the path", "editable"])
def test_each_side_runs_its_own_script_and_modules(tmp_path: Path, how: str) -> None:
    scripts = Scripts(tmp_path)
    top = scripts.folder
    files = {
        "pyproject.toml": project_file("src/mine", finder=True),
        "check.toml": CHECK.format(script=top / "tools/train.py", arguments=ARGUMENTS),
        "tools/train.py": f"{TRAIN}dist.new_group([0, 1])\n",
        "src/mine/__init__.py": "",
        "src/mine/setup.py": SETUP.format(floats=7),
    }
    commit(top, files)
    path = top / "src"
    if how == "editable":
        path = tmp_path / "site"
        pip_install("--prefix", tmp_path / "prefix", "--editable", top)
        (packages,) = site.getsitepackages([str(tmp_path / "prefix")])[:1]
        write(path, {"sitecustomize.py": f"import site; site.addsitedir({packages!r})\n"})
    write(top, {"tools/train.py": TRAIN, "src/mine/setup.py": SETUP.format(floats=5)})
    environment = torch_environment(path) | {"TORCHINDUCTOR_CACHE_DIR": str(tmp_path / "cache")}
    ended = scripts.command("check", "check.toml", "--base", "main", env=environment)
    assert ended.exit_code == 0, ended.document
    values = {
        name: (gate["base"], gate["candidate"]) for name, gate in gates_by_metric(ended).items()
    }
    assert values["script.groups"] == (2, 1)
    assert values["script.collective_bytes"] == (7 * 4, 5 * 4)
    loaded = ["src/mine/__init__.py", "src/mine/setup.py", "tools/train.py"]
    assert ended.document["loaded"] == {"base": loaded, "candidate": loaded}
    assert "same-code" not in ended.warnings


@pytest.mark.full
def test_sweep_does_not_resume_after_an_edit_of_an_imported_module(tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    files = {"train.py": TRAIN, "mine/setup.py": SETUP.format(floats=7)}
    write(scripts.folder, files)

    def sweep(sizes: str) -> Ended:
        options = ("-np", sizes, "--script", "train.py", "--real-ranks", "0,1", "--resume")
        return scripts.command("sweep", *options, "--", *ARGUMENTS)

    first = sweep("16")
    assert first.exit_code == 0, first.document
    for name, text in files.items():
        write(scripts.folder, {**files, name: f"{text}# an edit\n"})
        error = sweep("16,32").error
        assert (error["code"], error["what"].split()[0]) == ("input-changed", name)
    write(scripts.folder, files)
    assert sweep("16").document["points"] == first.document["points"]


KEYS = f"""{PREAMBLE}store = dist.distributed_c10d._get_default_store()
store.set(f"id/{{dist.get_rank()}}", str(dist.get_rank()))
"""


@pytest.mark.full
@pytest.mark.parametrize(("operation", "exit_code"), [("& 0x3FF", 1), ("% 1000", 1), ("// 8", 0)])
def test_keys_may_be_shared_but_not_only_in_large_jobs(
    tmp_path: Path, operation: str, exit_code: int
) -> None:
    scripts = Scripts(tmp_path)
    commit(scripts.folder, {"train.py": KEYS})
    write(scripts.folder, {"train.py": KEYS.replace("()}", f"() {operation}}}")})
    options = "--script", "train.py", "--base", "main", "-np", "64", "--target", "2048"
    ended = scripts.command("check", *options)
    assert ended.exit_code == exit_code, ended.document
    if exit_code:
        gate = gates_by_metric(ended)["target.failures"]
        assert gate["location"] == "train.py:5" and "id/1" in gate["note"]


PLUGIN_TESTS = """
from pathlib import Path

def test_growth(emucoll):
    runs = emucoll.runs(np="16..256", script=Path("train.py"), script_args="--floats '3'")
    assert [run.script.collectives[0].bytes for run in runs] == [12 * run.nranks for run in runs]
    assert emucoll.law("script.collective_bytes", runs).law == "n"

def test_failure(emucoll):
    emucoll.run(np=16, script="train.py", script_args=["--floats", "many"])
"""


@pytest.mark.full
def test_plugin_runs_scripts(tmp_path: Path) -> None:
    train = f"{PREAMBLE}import sys\ndist.all_reduce(torch.zeros(n * int(sys.argv[2])).cuda())\n"
    write(tmp_path, {"train.py": train, "test_mine.py": PLUGIN_TESTS})
    command = [sys.executable, "-m", "pytest", "-q", "test_mine.py"]
    ended = subprocess.run(
        command, cwd=tmp_path, env=torch_environment(), capture_output=True, text=True, check=False
    )
    assert "1 failed, 1 passed" in ended.stdout, ended.stdout
    assert "train.py:5" in ended.stdout


SAVE = f"""{PREAMBLE}torch.jit.script = lambda function: function  # PyTorch 2.16 has removed it
from megatron.core.dist_checkpointing.validation import _validate_common_state_dict
_validate_common_state_dict({{"args": {{f"option_{{i}}": f"value_{{i}}" for i in range(600)}}}})
"""
VALIDATION = "megatron/core/dist_checkpointing/validation.py"


@pytest.mark.full
@pytest.mark.parametrize(
    ("base", "candidate", "verdict"),
    [("0.14.0", "0.13.1", "fail"), ("0.13.1", "0.14.0", "inconclusive")],
)
def test_default_gates_judge_megatrons_gather_of_the_common_state(
    tmp_path: Path, base: str, candidate: str, verdict: str
) -> None:
    """Up to 0.13, rank 0 gathers every rank's arguments before a save (Megatron-LM #1707)."""
    scripts = Scripts(tmp_path)
    package = scripts.folder / "megatron"
    for version in (base, candidate):
        shutil.rmtree(package, ignore_errors=True)
        try:
            shutil.copytree(fetch_megatron(version) / "megatron", package)
        except FetchError as error:
            pytest.skip(str(error))
        commit(scripts.folder, {"save.py": SAVE, ".gitignore": "__pycache__\ncache\n"})
    options = ("--json", "--quiet", "--script", "save.py", "--base", "HEAD~")
    environment = torch_environment() | {"TORCHINDUCTOR_CACHE_DIR": str(tmp_path / "cache")}
    with scripts.commands.start("check", *options, cwd=scripts.folder, env=environment) as running:
        ended = running.end(within_s=1100)
    assert ended.document["verdict"] == verdict, ended.document
    if verdict == "fail":
        gates = gates_by_metric(ended)
        failed = {metric for metric, gate in gates.items() if gate["verdict"] == "fail"}
        # The count is certain, so the gates on CPU time and memory get no repeats. Rank 0 also
        # compares all that it has gathered, which on a slow machine fails them in a single run.
        measured = {metric for metric in failed if gates[metric]["kind"] == "time"}
        assert failed - measured == {"script.collective_bytes"}
        assert all(gates[metric]["pairs"] == 1 for metric in measured)
        lines = (package.parent / VALIDATION).read_text().splitlines()
        file, _, number = gates["script.collective_bytes"]["location"].partition(":")
        assert file == VALIDATION
        assert "gather_object(common_state_dict" in lines[int(number) - 1]
    else:
        # The fix passes every gate. But 0.14 also gathers from all ranks when it makes an
        # optimizer, and the script makes none.
        [unreached] = (gate for gate in ended.document["gates"] if gate["verdict"] != "pass")
        file, _, number = unreached["location"].partition(":")
        assert file == "megatron/core/optimizer/__init__.py"
        next_line = (package.parent / file).read_text().splitlines()[int(number)]
        assert "all_gather_object" in next_line


@pytest.mark.full
def test_a_check_counts_the_communicators_that_a_change_adds(tmp_path: Path) -> None:
    """Groups of gloo get no communicator."""
    scripts = Scripts(tmp_path)
    base = PREAMBLE + "dist.all_reduce(torch.zeros(1, device='cuda'))\n"
    uses = (
        "host, _ = dist.new_subgroups(8)\n"
        "dist.all_reduce(torch.zeros(1, device='cuda'), group=host)\n"
        "on_cpu, _ = dist.new_subgroups(4, backend='gloo')\n"
        "dist.all_reduce(torch.zeros(1), group=on_cpu)\n"
    )
    file = CHECK.format(script="train.py", arguments=[])
    commit(scripts.folder, {"train.py": base, "check.toml": file})
    write(scripts.folder, {"train.py": base + uses})
    ended = scripts.command("check", "check.toml", "--base", "main")
    limits = " ".join(ended.document["not_checked"])
    assert f"With 64 ranks, the change adds {64 // 8} communicators to the base's 1." in limits
