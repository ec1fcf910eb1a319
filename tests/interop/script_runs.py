"""Runs emucoll with the real PyTorch, for the tests of `--script`."""

import os
import sys
import textwrap
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.cli.command import CHECKOUT, Commands, Ended
from tests.interop.fetch import FetchError, fetch_torch

PREAMBLE = """\
import os, socket, torch, torch.distributed as dist
torch.cuda.set_device(int(os.environ["LOCAL_RANK"])); dist.init_process_group("nccl")
rank, n = dist.get_rank(), dist.get_world_size()
"""
"""The three lines with which `Scripts.write` begins a script."""
SLOW_IMPORTS = ("torch._dynamo", "torch.distributed.checkpoint", "torch.distributed.fsdp")


def torch_environment(*paths: Path) -> dict[str, str]:
    """Return the variables with which PyTorch and these folders can be imported.

    `$EMUCOLL_TEST_TORCH` names a folder with another release of PyTorch, for this interpreter.
    """
    try:
        folders = (*paths, os.environ.get("EMUCOLL_TEST_TORCH") or fetch_torch(), CHECKOUT)
    except FetchError as error:
        pytest.skip(str(error))
    return {"PYTHONPATH": os.pathsep.join(map(str, folders))}


def torchrun(nranks: int, shared_imports: Sequence[str] = ()) -> list[str]:
    """Return the command of the real torchrun for one host, up to the script.

    Imports take most of a small job's time. With `shared_imports`, a fork server makes them once,
    and the ranks share its hash seed. Forks of the agent itself would hang now and then, since it
    has threads.
    """
    options = ["--standalone", f"--nproc-per-node={nranks}", "--local-addr=127.0.0.1"]
    if not shared_imports:
        return [sys.executable, "-m", "torch.distributed.run", *options]
    modules = ["torch.distributed.run", *shared_imports]
    code = f"""
        import multiprocessing.util, tempfile, torch.distributed.run
        tempfile.tempdir = "/tmp"  # a test's TMPDIR may be too long for the server's socket
        multiprocessing.util.get_temp_dir()
        tempfile.tempdir = None
        multiprocessing.set_forkserver_preload({modules})
        torch.distributed.run.main()
    """
    options += ["--run-path", "--start-method=forkserver"]
    return [sys.executable, "-c", textwrap.dedent(code), *options]


class Scripts:
    """Writes scripts into a folder, and runs commands there that must leave nothing behind."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / "work"
        self.folder.mkdir()
        self.state = folder / "state"
        self.commands = Commands(folder)

    @property
    def kept(self) -> Path:
        """The folder with the changes that `run` has made to the working folder."""
        (tree,) = self.state.glob("files/work-*/kept-apart/.emucoll-tree")
        return Path(f"{tree}{self.folder}")

    def write(self, body: str, name: str = "train.py", preamble: str = PREAMBLE) -> str:
        (self.folder / name).write_text(preamble + textwrap.dedent(body).lstrip("\n"))
        return name

    def environment(self) -> dict[str, str]:
        # PyTorch would create its cache in TMPDIR, which has to stay empty.
        cache = {"TORCHINDUCTOR_CACHE_DIR": str(self.folder / "cache")}
        one_seed = {"PYTHONHASHSEED": "1"}  # a second one costs each run an import of PyTorch
        return torch_environment() | cache | one_seed | {"EMUCOLL_STATE": str(self.state)}

    def command(self, command: str, *arguments: object, **popen: Any) -> Ended:
        popen = {"cwd": self.folder, "env": self.environment()} | popen
        popen["env"] = {"EMUCOLL_STATE": str(self.state)} | popen["env"]
        return self.commands(command, "--json", "--quiet", *arguments, **popen)

    def run(self, body: str, *options: object, np: int = 1024) -> Ended:
        return self.command("run", "-np", np, "--script", self.write(body), *options)
