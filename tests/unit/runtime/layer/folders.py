"""Makes and reads small folders, and runs Python code in a layer over the working folder."""

import json
import os
import subprocess
import sys
import textwrap
from functools import partial
from pathlib import Path
from typing import Any

from emucoll.harness.results.schema import RunWarning
from emucoll.harness.runtime.layer.landlock import restrict_writes
from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.mounts import Namespace
from emucoll.harness.runtime.layer.overlay import (
    confining,
    prepare_native_code,
    protect_from_kept_changes,
)
from emucoll.harness.runtime.layer.places import direct_paths
from emucoll.harness.runtime.layer.workspace import Workspace, private_files
from tests.cli.command import CHECKOUT

PRELUDE = """\
import glob, json, os, re, shutil, subprocess, sys
from emucoll.harness.runtime.layer import interception
from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.view import Confinement
own, below, direct = sys.argv[1:]
layer = Layer(own, below or None, re.compile(direct))
layer.confine(Confinement(*json.loads(os.environ["CONFINEMENT"])))
interception.install(layer)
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


def warnings_of(files: Workspace) -> list[RunWarning]:
    """Return all warnings but the one that every command without overlays has."""
    return [w for w in files.warnings if w.code not in ("not-confined", "read-only")]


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


def options_for_child(layer: Layer, namespace: Namespace | None) -> dict[str, Any]:
    """Return the options of `subprocess` with which a child joins the overlays of a layer."""
    confinement = json.dumps(layer.confinement._replace(root=""))
    variables = prepare_native_code(layer.confinement, layer.folder) | {"CONFINEMENT": confinement}
    confine = None if namespace is None else partial(namespace.join, os.getcwd())
    if layer.confinement.writable:
        confine = partial(restrict_writes, layer.confinement.writable)
    return {"env": os.environ | variables, "preexec_fn": confine}


def run_in(files: Workspace, code: str, *mentioned: str) -> None:
    """Make one run of a command."""
    with files.watching([os.getcwd()], mentioned):
        direct = direct_paths(files.root, "no-mark")
        layer = Layer(files.new_layer_folder(), files.kept, direct)
        arguments = layer.folder, files.kept or "", direct.pattern
        program = PRELUDE + textwrap.dedent(code)
        with confining(layer, files.confinement) as namespace:
            protect_from_kept_changes(layer)
            options = options_for_child(layer, namespace)
            subprocess.run([sys.executable, "-c", program, *arguments], check=True, **options)
        files.finish(layer)


def run(code: str, *mentioned: str) -> Workspace:
    """Make a command with a single run."""
    with private_files(keeps=True) as files:
        run_in(files, code, *mentioned)
    return files


def shell(command: str) -> str:
    """Return code whose shell hides its paths from anything but the kernel."""
    return f"subprocess.run(['sh'], input={command.encode()!r}, check=True)\n"


def run_command(prefix: tuple[str, ...], code: str, check: bool = True) -> str:
    """Run test code in a process that `prefix` starts, and return what it prints."""
    program = "from tests.unit.runtime.layer.folders import *\n" + textwrap.dedent(code)
    environment = os.environ | {"PYTHONPATH": str(CHECKOUT)}
    command = [*prefix, sys.executable, "-c", program]
    return subprocess.run(
        command, env=environment, check=check, stdout=subprocess.PIPE, text=True
    ).stdout
