"""Which looks at a crashed job's file count as a use of its content."""

import os
import subprocess
import sys

import pytest

from tests.interop.script_runs import torch_environment

LOOKS = """
import os, pathlib
from emucoll.harness.runtime.script.rank import saves

# The layer's `stat` is emucoll's code, so its stand-in has to count as that, too.
status, source = os.stat("/"), "lambda *_, **__: print(saves._only_tests_existence()) or status"
saves._only_tests_existence()  # it looks at files itself when it is first called
real_stat, os.stat = os.stat, eval(compile(source, saves.__file__, "eval"))
for look in (os.path.isfile, pathlib.Path.is_file, os.path.getsize, pathlib.Path.stat):
    look(pathlib.Path("/"))
os.stat = real_stat
"""


@pytest.mark.full
def test_the_size_of_a_file_is_more_than_its_existence() -> None:
    environment = os.environ | torch_environment()
    printed = subprocess.check_output([sys.executable, "-c", LOOKS], env=environment, text=True)
    assert printed.split() == ["True", "True", "False", "False"]
