"""`check` names some modules as text, so nothing else notices if one of them is renamed."""

from importlib import import_module

from emucoll.harness.scaling.check.checkouts.import_hook import _HOST_MODULE
from emucoll.harness.scaling.check.checkouts.worktrees import _PRELOADED


def test_the_modules_that_are_named_as_text_exist() -> None:
    for module in (_HOST_MODULE, *_PRELOADED):
        assert import_module(module).__name__ == module
