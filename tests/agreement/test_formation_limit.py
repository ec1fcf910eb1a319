"""The C program against which formations are measured does the same work as `tcpstore`."""

import shutil
import subprocess
from pathlib import Path

import pytest

from benchmarks.pairs import emucoll, figures_of


@pytest.mark.ci
@pytest.mark.skipif(shutil.which("cc") is None, reason="it needs a C compiler")
def test_the_c_program_has_the_same_traffic(repository: Path, tmp_path: Path) -> None:
    program, source = tmp_path / "formation_limit", repository / "benchmarks/formation_limit.c"
    flags = "-std=gnu11", "-Wall", "-Wextra", "-Werror"
    subprocess.run(["cc", *flags, "-o", program, source], check=True)
    # Uneven shares, a start window, and keys of three lengths.
    theirs = figures_of(str(program), "103", "2", "7")
    work = emucoll(103, "--workers", 2, "--start-window", 7, "--allgather", "none")["work"]
    ranks, store = work["ranks"], work["store"]
    assert (theirs["connections"], theirs["bytes"]) == (ranks["connections"], ranks["bytes"])
    # VALIDATE and PING are two messages in one write.
    assert theirs["writes"] + 103 == ranks["messages"]
    for name in ("connections", "requests", "bytes"):
        assert theirs[f"store_{name}"] == store[name]
    assert theirs["store_writes"] == store["messages"]
