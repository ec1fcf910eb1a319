"""Puts all emulations in place, while a program is imported and while it runs."""

import sys

from emucoll.programs.clocks import patch_clocks
from emucoll.programs.coroutines import patch_asyncio
from emucoll.programs.environment import patch_environment
from emucoll.programs.locks import patch_locks
from emucoll.programs.patching import Patches
from emucoll.programs.polling import patch_polling
from emucoll.programs.pytorch import patch_pytorch
from emucoll.programs.random_numbers import patch_random
from emucoll.programs.signals import patch_signals
from emucoll.programs.sockets import patch_sockets
from emucoll.programs.termination import patch_exit_handlers
from emucoll.programs.thread_locals import patch_thread_locals
from emucoll.programs.threads import patch_threads

_lasting_patches: Patches | None = None


def keep_emulating(program: str) -> None:
    """Leave the patches in place for all runs of this process and of its forks. With PyTorch,
    making them takes longer than a small run. Call this again after importing more modules.
    """
    global _lasting_patches
    if _lasting_patches is not None:
        _lasting_patches.close()
        _lasting_patches = None
    _lasting_patches = emulate(program)


def emulate(program: str) -> Patches:
    """Patch the standard library and PyTorch for `program`, until the result is closed. Code that
    no rank runs behaves as before.

    A program is also imported in this state, so that whatever it binds at import, such as a base
    class or a `functools.partial`, leads to the emulation.
    """
    patches = Patches()
    if _lasting_patches is not None:
        return patches
    patches.set(sys, "argv", [program])  # the arguments of this process are emucoll's
    with patches.rebinding_together():
        patch_clocks(patches)
        patch_threads(patches)
        patch_locks(patches)
        patch_thread_locals(patches)
        patch_polling(patches)
        patch_random(patches)
        patch_signals(patches)
        patch_exit_handlers(patches)
        patch_sockets(patches)
        patch_environment(patches)
        patch_asyncio(patches)
        patch_pytorch(patches)
    return patches
