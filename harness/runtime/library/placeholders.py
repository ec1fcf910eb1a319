"""Defines what a library imports, but neither it nor the stand-in has: newer functions of CUDA,
and the kernels and generated tables that an archive of NCCL's host files lacks.

No kernel ever runs, and an initialization calls few of the functions that it imports. So a function
gets a placeholder that names it if it is called, and a table gets zeros, which describe no kernel.
"""

import re
import subprocess
from collections.abc import Iterable
from contextlib import suppress

_GPU_FUNCTION = re.compile(r"__cuda\w+|cuda[A-Z]\w+|cu[A-Z]\w+|nvml[A-Z]\w+", re.ASCII)
_OF_NCCL = re.compile(r"\w*nccl\w+", re.ASCII)
_TABLE = re.compile(r"nccl(Dev|Sym)\w+")
"""The generated tables are variables, so their names are not mangled as those of functions are."""
_TABLE_BYTES = 1 << 20


def missing_names(needed: set[str], standin: set[str], *, is_archive: bool) -> list[str]:
    """Return those of a library's imports that need a placeholder. A shared library may get NCCL's
    names from another one that it loads.
    """
    patterns = (_GPU_FUNCTION, _OF_NCCL) if is_archive else (_GPU_FUNCTION,)
    return sorted(name for name in needed - standin if any(p.fullmatch(name) for p in patterns))


def write_source(names: Iterable[str]) -> str:
    """Return C code that defines these names."""
    lines = ["void emucoll_report_missing(const char *function);"]
    for name in names:
        if _TABLE.fullmatch(name):
            lines.append(f"long {name}[{_TABLE_BYTES} / sizeof(long)];")
        else:
            lines.append(f'void {name}(void) {{ emucoll_report_missing("{name}"); }}')
    return "\n".join([*lines, ""])


def describe_missing(function: str) -> tuple[str, str]:
    """Return the error for a placeholder that was called, and a remedy."""
    if _GPU_FUNCTION.fullmatch(function):
        return (
            f"the library called {function}, which the stand-in for CUDA lacks",
            "Define it in a shared library of your own, and name that in LD_PRELOAD. For a call "
            f"that does nothing without a GPU, `int {function}(void) {{ return 0; }}` is enough.",
        )
    with suppress(OSError):
        named = subprocess.run(["c++filt", function], capture_output=True, text=True, check=False)
        function = named.stdout.strip() or function
    return (
        f"the library called {function}, which its archive lacks",
        "Add the object file that defines it to the archive.",
    )
