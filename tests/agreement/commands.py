"""The real command, run as users run it."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from emucoll.harness.results.codec import from_json
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.check.checkouts.forkserver_client import ForkedCommand
from tests.forked import forks

CHECKOUT = Path(__file__).resolve().parents[2]


def emucoll_run(*flags: object, timeout_s: float = 110.0, alone: bool = False) -> RunResult:
    """`emucoll run FLAGS --json`: the one document on stdout. Its exit code must agree. `alone`: in
    an interpreter of its own, for who looks at its memory.
    """
    words = ["run", *map(str, flags), "--json"]
    with tempfile.TemporaryDirectory() as folder:
        out, err = Path(folder, "out"), Path(folder, "err")
        process: ForkedCommand | subprocess.Popen[bytes]
        if alone:
            with out.open("wb") as told, err.open("wb") as progress:
                command = [sys.executable, "-m", "emucoll.harness.cli.main", *words]
                process = subprocess.Popen(command, cwd=CHECKOUT, stdout=told, stderr=progress)
        else:
            process = forks().start(words, CHECKOUT, os.environ, out, err)
        try:
            exit_code = process.wait(timeout_s)
        except BaseException:
            process.terminate()  # the controller stops its processes
            process.wait()
            raise
        assert out.stat().st_size, err.read_text()
        result = from_json(out.read_bytes())
        assert result.exit_code == exit_code, err.read_text()
        return result
