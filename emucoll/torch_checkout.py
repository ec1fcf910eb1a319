"""Lets a checkout of PyTorch that is not built run with the binaries of the installed wheel.

Such a checkout lacks `torch.version` and the extension `torch._C`. All other modules remain the
checkout's own, and nothing changes for a PyTorch that is complete.
"""

import re
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType

_BUILT_MODULES = ("torch.version", "torch._C")
_RELEASE = re.compile(r"(?m)^(?:__version__ = .)?(\d+)\.(\d+)")


def is_unbuilt(package: Path) -> bool:
    """Return whether a folder is the package `torch` of a checkout that has not been built."""
    is_checkout = (package / "torch_version.py").exists() and (
        package.parent / "version.txt"
    ).exists()
    return is_checkout and not _has_extension(package)


def _has_extension(package: Path) -> bool:
    return any(package.glob("_C.*so"))


def _release_in(file: Path) -> str:
    """Return a release such as 2.13, from a checkout's version.txt or a wheel's version.py."""
    match = _RELEASE.search(file.read_text(encoding="utf-8"))
    return "unknown" if match is None else f"{match[1]}.{match[2]}"


def find_wheel(package: Path) -> Path:
    """Return the installed package whose binaries fit a checkout. Raises ImportError."""
    needed, found = _release_in(package.parent / "version.txt"), "none"
    for entry in sys.path:
        if _has_extension(wheel := Path(entry, "torch")):
            found = _release_in(wheel / "version.py")
            if found == needed:
                return wheel
    raise ImportError(
        f"The PyTorch in {package} is not built, so it needs the binaries of a wheel of PyTorch "
        f"{needed}, but {found} is installed. For a branch without a release, install the nightly "
        "wheel of its date. The CPU build is enough."
    )


class _WheelFinder:
    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in _BUILT_MODULES or not path or not is_unbuilt(package := Path(path[0])):
            return None
        wheel = find_wheel(package)
        # PyTorch imports its version first, and then finds its libraries and programs by these two.
        sys.modules["torch"].__file__ = str(wheel / "__init__.py")
        vars(sys.modules["torch._utils_internal"])["torch_parent"] = str(wheel.parent)
        return PathFinder.find_spec(name, [str(wheel)])


_FINDER = _WheelFinder()


def install() -> None:
    """Prepare this process, before it imports PyTorch."""
    # It has to come first, since the checkout's folder of stubs `_C` would pass for a package.
    others = [finder for finder in sys.meta_path if finder is not _FINDER]
    sys.meta_path[:] = [_FINDER, *others]
