"""`check` names harness modules as text and ignores those that a revision lacks, so nothing else
notices if one of the current layout is renamed.
"""

from importlib import import_module

from emucoll.harness.scaling.check.checkouts.forkserver import _FORKSERVER_MODULES
from emucoll.harness.scaling.check.checkouts.import_hook import _HOST_MODULES
from emucoll.harness.scaling.check.checkouts.worktrees import _PRELOADED


def test_the_modules_of_the_current_layout_exist() -> None:
    client, server = _FORKSERVER_MODULES[0]
    assert callable(import_module(client).fork_here)
    assert callable(import_module(server).serve)
    import_module(f"emucoll.{_HOST_MODULES[0]}")
    for module in _PRELOADED:
        if module.startswith("emucoll.") and not module.startswith("emucoll.harness.run."):
            import_module(module)
