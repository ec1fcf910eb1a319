"""Processes beside each other exchange their cores, and those that they start with them."""

import json
import os
import subprocess
import sys

import pytest

from emucoll.harness.scaling.check.checkouts.core_swapping import rotate_cores

SEES = """
import json, os, subprocess, sys, time
child = len(sys.argv) > 1 and subprocess.Popen([sys.executable, "-c", *sys.argv[1:]])
seen = set()
end = time.monotonic() + 20
while time.monotonic() < end and len(seen) < 2:
    cores = os.sched_getaffinity(0)
    if len(cores) == int(os.environ["SHARE"]):
        seen.add(tuple(sorted(cores)))
    time.sleep(0.001)
print(json.dumps(sorted(seen)), flush=True)
child and child.wait()
"""
"""Which cores it had, until it had two parts of them; and so a child, where it is given one."""


def test_every_process_visits_every_core() -> None:
    cores = sorted(os.sched_getaffinity(0))
    share = len(cores) // 2
    if not share:
        pytest.skip("one core")
    command = [sys.executable, "-c", SEES, SEES]
    environment = {**os.environ, "SHARE": str(share)}
    both = [subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) for _ in range(2)]
    rotate_cores(both)
    for process in both:
        out, _ = process.communicate()
        lines = [json.loads(line) for line in out.splitlines()]
        assert lines == 2 * [[cores[:share], cores[share : 2 * share]]]


def test_a_single_process_keeps_all_cores() -> None:
    with subprocess.Popen(["sleep", "5"]) as process:
        rotate_cores([process])
        assert process.poll() is None, "it was not waited for"
        assert os.sched_getaffinity(process.pid) == os.sched_getaffinity(0)
        process.kill()
