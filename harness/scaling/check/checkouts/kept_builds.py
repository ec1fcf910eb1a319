"""Keeps the libraries that a base has built in the user's cache, for later checks.

Only static archives are kept, because a shared library may need other files of its build.
"""

import hashlib
import os
import re
import shutil
from collections.abc import Sequence
from contextlib import suppress

from emucoll import code_cache
from emucoll.errors import UsageError
from emucoll.harness.runtime.library.build import file_digest, new_file
from emucoll.harness.runtime.library.symbols import is_archive
from emucoll.harness.scaling.check.checkouts.builds import named_files
from emucoll.harness.scaling.check.checkouts.temporary_checkout import fingerprint_checkout
from emucoll.harness.scaling.check.checkouts.worktrees import Tree

_KEPT = 4
"""An archive with device code has several hundred MB."""
_BUILD_VARIABLE = re.compile(
    r".*FLAGS|CC|CXX|CUDA.*|NVCC.*|DEBUG|TRACE|NVTX|[AT]SAN|UBSAN|RDMA_CORE|MLX5DV|DEBIAN_SUITE"
)
"""Matches the variables that compilers, NCCL's makefiles and `emucoll-fetch-nccl` read."""
_TOOLS = ("cc", "c++", "g++", "clang++", "nvcc")


class KeptBuild:
    """The place in the cache for the library of one revision, built in one way."""

    def __init__(self, base: Tree, commands: Sequence[str], library: str) -> None:
        """`base` must not have been built yet. Raises OSError if there is no cache."""
        self._library = base.folder / library
        inputs = base.revision, base.folder.relative_to(base.top), library, commands
        digest = hashlib.sha256(repr((inputs, _surroundings(base, commands))).encode())
        self.path = code_cache.trusted_user_folder("bases") / f"{digest.hexdigest()[:16]}.a"

    def restore(self) -> bool:
        """Put the kept library into the base, and return whether there is one."""
        with suppress(OSError):  # another check may just have removed it
            if code_cache.is_trusted(self.path) and not os.path.lexists(self._library):
                self._library.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(self.path, self._library)
                self.path.touch()  # marks it as used
                return True
        return False

    def save(self) -> None:
        """Keep the base's library. If that fails, the next check only has to build it again."""
        with suppress(OSError, UsageError):
            if is_archive(str(self._library)):
                with new_file(self.path) as copy:
                    shutil.copyfile(self._library, copy)
                for old in sorted(self.path.parent.glob("*.a"), key=os.path.getmtime)[:-_KEPT]:
                    old.unlink()


def _surroundings(base: Tree, commands: Sequence[str]) -> list[object]:
    """Return what a build depends on apart from its revision: the state of the checkout, scripts,
    variables and compilers.
    """
    files = [file for command in commands for file in named_files(command, base.folder)]
    texts = [*commands, *(file.read_text(errors="replace") for file in files)]
    used = set(re.findall(r"\$[{(]?(\w+)", " ".join(texts)))
    variables = {
        name: value
        for name, value in sorted(os.environ.items())
        if name in used or _BUILD_VARIABLE.fullmatch(name)
    }
    tools = filter(None, map(shutil.which, _TOOLS))
    digests = [file_digest(str(file)) for file in (*files, *tools)]
    return [fingerprint_checkout(base.top), variables, *digests]
