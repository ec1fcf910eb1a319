"""A small library with NCCL's entry points, which stands for changes to NCCL's bootstrap."""

import subprocess
from pathlib import Path

SOURCES = Path(__file__).parent
BUILD_COMMAND = "cc -c -O1 -fPIC -Wall -Werror $FLAGS *.c && ar rcs small.a *.o"
"""Writes `small.a` in a folder with the sources. FLAGS may define CHANGES."""


def build_small_nccl(folder: Path, flags: str = "") -> Path:
    """Return the archive, whose variants the environment's SMALL_NCCL selects."""
    for source in SOURCES.glob("*.c"):
        (folder / source.name).write_bytes(source.read_bytes())
    subprocess.run(["sh", "-c", f"FLAGS='{flags}'; {BUILD_COMMAND}"], cwd=folder, check=True)
    return folder / "small.a"
