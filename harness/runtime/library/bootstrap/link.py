"""Links the user's archive with the program that runs all its ranks, once, in the user's cache."""

import hashlib
import os
import platform
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

from emucoll import code_cache
from emucoll.errors import UsageError
from emucoll.harness.runtime.library import build, symbols
from emucoll.harness.runtime.library.stacks import function_at

SOURCES = Path(__file__).with_name("program")
_BOOTSTRAP_INIT = re.compile(r"_Z13bootstrapInit\w+|bootstrapInit")
_ALL_GATHER = re.compile(r"_Z18bootstrapAllGatherPvS_[im]|bootstrapAllGather")
"""The linker's names of two functions of NCCL. In C++ they include the types of the parameters."""
_WRAPPER = re.compile(r"\b__wrap_(\w+)\(")
_CALLERS_OF_LIBRARY = ("run_rank", "run_root", "enter_fiber", "__wrap__Z1", "__wrap_bootstrap")
_C_FLAGS = (
    *build.C_FLAGS,
    "-fcf-protection=none",  # a shadow stack would not follow the switches between fibers
    "-fno-optimize-sibling-calls",  # a stack shows where the library has called a wrapper
    "-fno-builtin-malloc",  # the wrappers must not be turned into calls of each other
    *("-fno-pie", "-no-pie"),  # so that an allocation has the same caller in every run
)


class Program(NamedTuple):
    """The user's library, linked so that all its ranks can run in one process."""

    path: Path
    name: str
    """`NCCL` or `NCCLX`."""
    digest: str
    """The SHA-256 of the user's archive."""
    cuda_version: int
    has_all_gather: bool
    """Whether its `bootstrapAllGather` can be called with records of our own."""

    def library_functions(self, frames: Iterable[int]) -> list[str]:
        """Return the names of the library's part of a stack, innermost first."""
        named = (function_at(str(self.path), frame) or "?" for frame in frames)
        names = list(takewhile(lambda name: not name.startswith(_CALLERS_OF_LIBRARY), named))
        # The program's own functions end at the wrapper that the library has called.
        wrappers = [index for index, name in enumerate(names) if name.startswith("__wrap_")]
        return names[wrappers[-1] + 1 :] if wrappers else names


def link(archive: str, roots: int, note: Callable[[str], None] = lambda _: None) -> Program:
    """Return the linked program. `note` reports the slow steps. Raises UsageError, also if the
    library does not support this number of roots.
    """
    if platform.machine() != "x86_64":
        raise UsageError(
            f"--real bootstrap needs an x86-64 processor, but this one is {platform.machine()}. "
            "Use --real one or --real all here."
        )
    if not symbols.is_archive(archive):
        raise symbols.rejection(
            archive,
            "--real bootstrap needs a static archive, because it stops the ranks at a function "
            f"that a shared library does not export. {symbols.USE_INSTEAD}",
        )
    digest, folder = build.file_digest(archive), build.compile_standin(note)
    sources = sorted(SOURCES.glob("*.[ch]"))
    version = hashlib.sha256(f"{build.link_digest(archive)} {_C_FLAGS}".encode())
    for source in sources:
        version.update(source.read_bytes())
    path = folder / f"bootstrap-{version.hexdigest()[:16]}"
    if code_cache.is_trusted(path):
        with suppress(OSError):
            path.touch()  # marks it as used
    else:
        note(f"linking {archive} with the program that runs all its ranks")
        _link(archive, sources, path)
    defined, needed = symbols.read_symbols(path, dynamic=False)
    if roots > 1:
        symbols.check_roots(archive, defined)
    return Program(
        path=path,
        name=symbols.library_name(archive),
        digest=digest,
        cuda_version=symbols.cuda_version(needed),
        has_all_gather=any(map(_ALL_GATHER.fullmatch, defined)),
    )


def _link(archive: str, sources: list[Path], path: Path) -> None:
    defined, needed = symbols.read_symbols(archive, dynamic=False)
    symbols.check_is_nccl(archive, defined, needed)
    standin = path.with_name(build.STANDIN)
    functions = {"BOOTSTRAP_INIT": _find_bootstrap_init(archive, defined)}
    if all_gather := max(filter(_ALL_GATHER.fullmatch, defined), default=None):
        functions["ALL_GATHER"] = all_gather
    wrapped = {name for source in sources for name in _WRAPPER.findall(source.read_text())}
    command = [
        *build.find_compiler(),
        *_C_FLAGS,
        *(f'-D{macro}="{name}"' for macro, name in functions.items()),
        *(f"-Wl,--wrap={name}" for name in sorted(wrapped | set(functions.values()))),
        # A weak reference alone would take nothing from the archive.
        *[f"-Wl,--undefined={symbols.SCALABLE_INIT}"] * (symbols.SCALABLE_INIT in defined),
        *(str(source) for source in sources if source.suffix == ".c"),
        # As for a shared library, the stand-in comes before the archive's weak stubs.
        *("-Wl,--no-as-needed", str(standin), os.path.abspath(archive)),
        *build.further_libraries(),
        *build.SYSTEM_LIBRARIES,
        str(build.compile_placeholders(needed, path.parent, is_archive=True)),
    ]
    failure = build.link_failure(archive, "Does it lack a host file or a library for this CPU?")
    with build.new_file(path) as output:
        build.run_compiler(command, output, failure)
    build.remove_old_libraries(path.parents[1])


def _find_bootstrap_init(archive: str, defined: set[str]) -> str:
    names = list(filter(_BOOTSTRAP_INIT.fullmatch, defined))
    if len(names) != 1:
        raise symbols.rejection(
            archive,
            "--real bootstrap stops each rank when bootstrapInit returns, but the archive has "
            f"{'several functions' if names else 'no function'} of that name. Use --real all, or "
            "build it without link-time optimization.",
        )
    return names[0]
