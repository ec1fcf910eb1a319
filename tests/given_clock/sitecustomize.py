"""Replaces the profiler's clocks when their modules are imported.

A check runs its profiles in other processes, which a test cannot patch. Python imports this file in
each of them. The clocks suit programs that communicate and wait, but cannot time a computation.
"""

import sys
from importlib.machinery import ModuleSpec, PathFinder
from itertools import count
from types import ModuleType
from typing import Any
from unittest.mock import patch

TICK_S = 2e-4
"""The time between two readings in the small sizes. Each turn of a rank reads the clock twice."""
EVENT_S = 2e-6
"""The time of one event in the run of the target."""
_CAUSES = "emucoll.harness.scaling.profile.causes."
_tick = count(0.0, TICK_S).__next__


def _count_turns(module: ModuleType) -> None:
    patch.object(module, "thread_time", _tick).start()


def _count_events(module: ModuleType) -> None:
    allows = module.Allowance.allows
    module.Allowance.allows = lambda self, _, status: allows(self, status.events * EVENT_S, status)


def _leave_the_limit_to_the_parent(module: ModuleType) -> None:
    patch.object(module, "process_time", lambda: 0.0).start()


_PATCHES = {
    f"{_CAUSES}run": _count_turns,
    f"{_CAUSES}measure.traced_run": _count_turns,
    f"{_CAUSES}measure.allowance": _count_events,
    f"{_CAUSES}measure.sampled.simulation": _leave_the_limit_to_the_parent,
}


class _PatchingFinder:
    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        if name not in _PATCHES:
            return None
        spec: Any = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_patch(module: ModuleType) -> None:
            execute(module)
            _PATCHES[name](module)

        spec.loader.exec_module = execute_and_patch
        return spec


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _PatchingFinder())
