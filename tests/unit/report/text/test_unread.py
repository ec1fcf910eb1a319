"""A command whose reader has stopped reading can be interrupted."""

import subprocess
import sys

PRINTS = """
import os, signal, threading
from emucoll.harness.cli import output
output.READER_GRACE_S = 0.05
threading.Timer(0.05, os.kill, [os.getpid(), signal.SIGTERM]).start()
output.finish(output.failure_result("too much"), "no room" * 100_000, False, 0)
"""


def test_it_ends_though_nobody_reads_what_it_prints() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", PRINTS], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as command:
        assert command.stderr is not None
        said = command.stderr.read()  # to its end, before anything of stdout
        assert command.wait(60) == 130
    assert "interrupted while the result was printed" in said
    assert "Traceback" not in said
