"""Makes and reads small folders, and runs Python code in a layer over the working folder."""

import os
import re
import subprocess
import sys
import textwrap
from pathlib import Path

from emucoll.harness.runtime.layer.workspace import Workspace, private_files

PRELUDE = """\
import glob, os, re, shutil, subprocess, sys
from emucoll.harness.runtime.layer import interception
from emucoll.harness.runtime.layer.checkpoints import RealFiles, read_written
from emucoll.harness.runtime.layer.layer import Layer
own, below, home, direct = sys.argv[1:]
layer = Layer(own, below or None, re.compile(direct))
real = RealFiles(read_written(home), os.getcwd())
interception.install(layer, real.is_far_from_checkpoints)
def write(path, text="emulated", mode="w"):
    os.makedirs(os.path.dirname(path) or ".", exist_ok=True)
    with open(path, mode) as file:
        file.write(text)
def read(path):  # a rank notes its looks in the same way
    layer.note_look("read" if os.path.exists(path) else "miss", os.path.abspath(path))
    if os.path.exists(path):
        with open(path) as file:
            return file.read()
def list_folder(path):
    layer.note_look("list", os.path.abspath(path))
    return sorted(os.listdir(path))
"""


def make(*paths: str) -> None:
    """Make files that hold the word `real`."""
    for path in map(Path, paths):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("real")


def contents(top: Path = Path()) -> dict[str, object]:
    """Return the bytes of each file, the target of each link and None for each empty folder."""
    found: dict[str, object] = {}
    for path in top.rglob("*"):
        name = str(path.relative_to(top))
        if path.is_symlink():
            found[name] = os.readlink(path)
        elif path.is_file():
            found[name] = path.read_bytes()
        elif not any(path.iterdir()):
            found[name] = None
    return found


def run_in(files: Workspace, code: str) -> None:
    """Make one run of a command."""
    with files.watching([os.getcwd()]):
        layer = files.new_layer()
        direct = f"/proc|/dev/null|{re.escape(files.root)}"
        arguments = layer.folder, files.kept or "", files.home, direct
        program = PRELUDE + textwrap.dedent(code)
        subprocess.run([sys.executable, "-c", program, *arguments], check=True)


def run(code: str) -> Workspace:
    """Make a command with a single run."""
    with private_files(keeps_apart=True) as files:
        run_in(files, code)
    return files
