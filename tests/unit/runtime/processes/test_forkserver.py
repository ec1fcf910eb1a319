"""A process that forks those of its runs from itself, as a command does."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

BEGINS = """
import json, os, sys
from emucoll.harness.runtime.processes.forkserver_client import fork_here, shared_fork_server
from emucoll.harness.runtime.processes.forkserver import serve

control = fork_here()
if control is not None:
    serve(control)
from emucoll.harness import api
from emucoll.harness.scaling.calibrate.background_load import BackgroundLoad, _own_cpu_s
"""


def output_of(code: str, folder: Path) -> Any:
    """What it prints, as JSON; in an interpreter that has no threads, as pytest may have."""
    environment = {**os.environ, "OPENBLAS_NUM_THREADS": "1"}
    command = [sys.executable, "-c", BEGINS + code]
    done = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=100
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.full
def test_cpu_of_runs_is_not_counted_as_background_load(tmp_path: Path) -> None:
    """Though the process that has forked them all goes on."""
    code = """
assert shared_fork_server() is not None
before = _own_cpu_s()
work = api.run(api.spec(np=256, allgather="ring")).work
print(json.dumps([_own_cpu_s() - before, work.ranks.cpu_s + work.store.cpu_s]))
"""
    ours_s, of_run_s = output_of(code, tmp_path)
    assert ours_s >= 0.9 * of_run_s > 0


FOLDER = """
import os
from emucoll.formation.tcpstore import TcpStoreRing

class Notes(TcpStoreRing):
    async def form(self, rank, job):
        with open("noted", "w") as file:
            file.write(f"{os.environ['NOW']} {sorted(os.sched_getaffinity(0))}")
        return await super().form(rank, job)
"""


@pytest.mark.full
def test_each_run_inherits_the_controllers_current_state(tmp_path: Path) -> None:
    """Folder, environment and cores: not those of when it was forked."""
    cores = sorted(os.sched_getaffinity(0))
    if len(cores) == 1:
        pytest.skip("one core")
    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / f"notes_{name}.py").write_text(FOLDER)
    code = f"""
os.environ["EMUCOLL_DIRECT"] = {str(tmp_path)!r}
for name, core in (("a", {cores[0]}), ("b", {cores[1]})):
    os.chdir({str(tmp_path)!r} + "/" + name)
    os.environ["NOW"] = name
    os.sched_setaffinity(0, [core])
    assert api.run(api.spec(np=1, formation=f"notes_{{name}}:Notes")).ok
print(json.dumps([open({str(tmp_path)!r} + f"/{{name}}/noted").read() for name in "ab"]))
"""
    assert output_of(code, tmp_path) == [f"a [{cores[0]}]", f"b [{cores[1]}]"]
