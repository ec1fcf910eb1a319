"""Workers do not load the libraries that only reports need."""

import subprocess
import sys
from pathlib import Path

import pytest

LOOKED_AT_BY_PEOPLE = ("click", "rich", "scipy", "plotly", "jinja2")


def check(repository: Path, *command: str) -> None:
    """Run a tool on the checkout, and fail with what it printed."""
    done = subprocess.run(command, cwd=repository, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, f"{' '.join(command)}\n{done.stdout}{done.stderr}"


@pytest.mark.ci
@pytest.mark.parametrize(
    "module", ["emucoll.harness.runtime.tcp.worker", "emucoll.harness.runtime.tcp.server"]
)
def test_loaded_worker_is_light(repository: Path, module: str) -> None:
    """What is really loaded: import-linter does not follow third parties' own imports."""
    code = (
        f"import sys, {module}\n"
        f"heavy = sorted(set({LOOKED_AT_BY_PEOPLE!r}) & set(sys.modules))\n"
        f"sys.exit(f'{module} loads {{heavy}}' if heavy else 0)\n"
    )
    check(repository, sys.executable, "-c", code)


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize("command", ["run", "sweep", "calibrate", "validate", "profile"])
def test_commands_import_no_heavy_library_before_forking_workers(
    repository: Path, command: str
) -> None:
    """A command forks the process of its workers when it has imported this, and may print."""
    code = (
        f"import sys, emucoll.harness.cli.commands, emucoll.harness.cli.{command}\n"
        f"heavy = sorted({{'scipy', 'plotly', 'jinja2', 'numba'}} & set(sys.modules))\n"
        f"sys.exit(f'{command} loads {{heavy}}' if heavy else 0)\n"
    )
    check(repository, sys.executable, "-c", code)
