"""The examples in the docstrings of what users call or subclass run as they are written."""

import inspect
import re
import shlex
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from emucoll import api, testing
from emucoll.collectives import Comm
from emucoll.collectives.schedule import Schedule
from emucoll.faulttolerance import views
from emucoll.formation.base import Formation
from emucoll.plans.steps import Plan
from emucoll.rank import Job, Rank

EXAMPLE = re.compile(r"Example[^:]*:\n\n(?P<code>(?:    .*\n|\n)+)")
"""The indented block after the word Example."""
COMMAND = re.compile(r"Saved as `mine.py`, it runs with\s+`(?P<command>[^`]+)`")


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    "documented",
    [api, testing, Formation, Rank, Job, Schedule, Comm, Plan, views],
    ids=lambda documented: documented.__name__,
)
def test_the_example_runs(documented: object, tmp_path: Path) -> None:
    docstring = inspect.cleandoc(documented.__doc__ or "")
    example = EXAMPLE.search(docstring)
    assert example is not None, "the docstring has no example"
    (tmp_path / "mine.py").write_text(textwrap.dedent(example["code"]))
    if documented is api:  # a whole program
        arguments = ["mine.py"]
    else:
        command = COMMAND.search(docstring)
        assert command is not None, "the docstring has no command that runs the example"
        arguments = ["-m", *shlex.split(command["command"])]

    process = subprocess.run(
        [sys.executable, *arguments], cwd=tmp_path, capture_output=True, text=True
    )
    assert process.returncode == 0, process.stdout + process.stderr
