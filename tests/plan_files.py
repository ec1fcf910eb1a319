"""A plan file with round numbers, for tests of the commands that take one."""

from pathlib import Path

PLAN = """
format = "emucoll.plan/1"
version = "2.29.7"
digest = "00ff"
based_on = "nccl-2.29.7"
channels = 12
ranks_per_host = 4
host_record_bytes = 3000000
cpu_model = "Some CPU"
sizes = [1024, 16384]
allgathers = [
    { phase = "bootstrap.ring", record_bytes = 120, two_way = true },
    { phase = "allgathers.peer_info", record_bytes = 200, two_way = false },
]

[[timers]]
name = "kernels"
local = { constant_s = 0.002 }

[[timers]]
name = "allgathers"
local = { linear_s = 1e-4, quadratic_s = 1e-6 }
sockets = { linear_s = 1.0 }

[[timers]]
name = "rest"
local = { quadratic_s = 2e-6 }
"""


def plan_file(folder: Path, old: str = "", new: str = "") -> Path:
    """Write the plan, with `old` replaced by `new`, and return its path."""
    assert old in PLAN
    path = folder / "plan.toml"
    path.write_text(PLAN.replace(old, new, 1))
    return path
