"""The compiled loops, for tests that cannot do without them."""

import platform

import pytest

from emucoll.engine.calling import CompiledLoop
from emucoll.harness.runtime.processes.compiled_loops import load_engine


def compiled_loop(role: str) -> CompiledLoop:
    if platform.machine() != "x86_64":
        pytest.skip("the engine is for x86-64")
    loop, obstacle = load_engine(role)
    assert loop is not None, obstacle
    return loop
