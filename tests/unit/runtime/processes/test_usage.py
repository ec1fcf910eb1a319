"""What a process has taken is its own."""

import os
import subprocess
import sys

import pytest

from emucoll.harness.runtime.processes.usage import cpu_s, read_process_cpu_s

MIB = 1 << 20


@pytest.mark.ci
def test_memory_is_not_that_of_who_started_it() -> None:
    told = (
        "from emucoll.harness.runtime.processes.usage import peak_rss_bytes;"
        "print(peak_rss_bytes(), flush=True)"
    )
    code = (
        f"import subprocess, sys; large = bytearray({300 * MIB}); {told}\n"
        f"subprocess.run([sys.executable, '-c', {told!r}], check=True)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    own, its = map(int, done.stdout.split())
    assert its < 100 * MIB < 300 * MIB < own


def test_the_cpu_of_another_process() -> None:
    before_s, own_s, after_s = cpu_s(), read_process_cpu_s(os.getpid()), cpu_s()
    assert before_s - 0.02 < own_s < after_s + 0.02
    ended = subprocess.Popen([sys.executable, "-c", ""])
    ended.wait()
    with pytest.raises(OSError, match="Invalid argument"):
        read_process_cpu_s(ended.pid)
