"""Charges a real rank's samples to the functions of its library.

The time of the kernel, of libc and of the stand-in counts for the function that has called them: a
change to NCCL can avoid a system call or a page fault, but cannot make it cheaper.
"""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import dropwhile

from emucoll.harness.runtime.library.build import PROGRAM, STANDIN
from emucoll.harness.scaling.profile.hot_functions import KERNEL_FRAME_SUFFIX

Stack = tuple[str, ...]
"""Frames from the outermost to the innermost. The library's own are plain names, and all others
`function (file)`.
"""
KERNEL = f"the kernel {KERNEL_FRAME_SUFFIX}"
"""The one frame that stands for all frames in the kernel."""
NO_CALLER = "(caller not seen)"
"""What a stack without a frame of the library is charged to."""
NO_SYMBOL = "without a symbol"
"""The beginning of a frame in a stripped file."""
_SYSTEM_LIBRARIES = r"(ld|libc|libm|libdl|librt|libpthread|libgcc_s|libstdc\+\+)[.-][^()]*"
# perf puts brackets around what is not a file: [kernel.kallsyms], [vdso], [unknown].
_SYSTEM_FRAME = re.compile(rf" \((\[.*\]|{_SYSTEM_LIBRARIES}|{re.escape(STANDIN)}|{PROGRAM})\)$")


def simplify(folded: Mapping[str, int], library_file: str) -> Counter[Stack]:
    """Return perf's folded stacks from the library's outermost function on, and with one frame for
    the kernel. `library_file` is the name of the file that the rank has loaded.
    """
    stacks = Counter[Stack]()
    for text, count in folded.items():
        frames = [frame.removesuffix(f" ({library_file})") for frame in text.split(";")]
        user_space = [frame for frame in frames if not frame.endswith(KERNEL_FRAME_SUFFIX)]
        kernel = [KERNEL] if len(user_space) < len(frames) else []
        from_library = list(dropwhile(_SYSTEM_FRAME.search, user_space))
        stacks[(*(from_library or [NO_CALLER, *user_space[-1:]]), *kernel)] += count
    return stacks


def up_to_library(stack: Sequence[str]) -> Stack:
    """Return the stack without its innermost frames that belong to the system. Its last frame is
    then the function that is charged.
    """
    return tuple(dropwhile(_SYSTEM_FRAME.search, reversed(stack)))[::-1]


def count_by_function(stacks: Mapping[Stack, int]) -> Counter[str]:
    """Return the number of samples that are charged to each function."""
    counts = Counter[str]()
    for stack, count in stacks.items():
        counts[up_to_library(stack)[-1]] += count
    return counts


def main_caller(stacks: Mapping[Stack, int], function: str) -> str | None:
    """Return the function that has called `function` in most of the samples charged to it."""
    callers = Counter[str]()
    for stack, count in stacks.items():
        *outer, charged = up_to_library(stack)
        if charged == function and (calling := up_to_library(outer)):
            callers[calling[-1]] += count
    return max(callers, key=callers.__getitem__, default=None)


def has_kernel(stacks: Mapping[Stack, int]) -> bool:
    """Return whether perf was allowed to sample the kernel, in which every rank spends time."""
    return any(stack[-1] == KERNEL for stack in stacks)
