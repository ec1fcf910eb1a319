"""emucoll's pytest plugin provides the fixture `emucoll` and the marker `scale`.

`emucoll.run` and `emucoll.runs` take the options of `emucoll.api.specs`. A run that fails makes the
test fail, with the reason. `emucoll.check` gates a change, as the command does. Example:

    import pytest

    @pytest.mark.scale
    def test_the_store_scales_linearly(emucoll):
        virtual = {"world": "virtual", "cluster": "ethernet-64"}
        runs = emucoll.runs(np=[4, 8, 16, 32, 64], formation="tcpstore", steps=1, **virtual)
        assert all(run.work.store.connections == run.nranks for run in runs)
        assert emucoll.law("store.requests", runs).law == "n"

Saved as `mine.py`, it runs with `pytest mine.py`.
"""

from emucoll.harness.plugin import (
    Emucoll,
    EmucollWarning,
    emucoll,
    pytest_configure,
    pytest_runtest_logfinish,
    pytest_runtest_makereport,
    pytest_terminal_summary,
)

__all__ = [
    "Emucoll",
    "EmucollWarning",
    "emucoll",
    "pytest_configure",
    "pytest_runtest_logfinish",
    "pytest_runtest_makereport",
    "pytest_terminal_summary",
]
