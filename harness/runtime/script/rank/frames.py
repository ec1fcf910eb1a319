"""Tells the script's frames from emucoll's, and replaces functions wherever they were imported."""

import dis
import functools
import sys
import traceback
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any

from emucoll.harness.runtime.layer.interception import BuiltinStandIn
from emucoll.harness.runtime.script.lines import OWN_FOLDERS
from emucoll.harness.runtime.script.messages import Frame, Stack

TRANSPARENT: set[CodeType] = set()
"""The code of emucoll's functions whose time is the script's, because they only pass a call on."""


class NotEmulated(RuntimeError):
    """The script needs something that emucoll cannot provide."""

    latest: str | None = None
    """The newest message. A script may catch the exception, and fail later because of that."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        NotEmulated.latest = text


def refusal(text: str) -> Callable[..., Any]:
    """Return a function that raises NotEmulated."""

    def refuse(*_arguments: object, **_keywords: object) -> None:
        raise NotEmulated(text)

    return refuse


def transparent[Function: Callable[..., Any]](function: Function) -> Function:
    """Count the time in `function`, and in what it calls, as the script's own."""
    TRANSPARENT.add(function.__code__)
    return function


@transparent
def as_script(function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    """Call a function for the script. A wrapper that is not transparent uses this if its own work
    takes about as long as the function.
    """
    return function(*arguments, **keywords)


@transparent
def dispatch_again(operator: Any, arguments: Any, keywords: Any) -> Any:
    """Call an operator that has almost nothing to compute. Its time in C++ is then that of a second
    way through PyTorch's dispatcher, and only the Python code that it calls counts as the script's.
    """
    return operator._op(*arguments, **keywords)


transparent(BuiltinStandIn.__call__)


def is_own(file: str) -> bool:
    """Return whether a file is part of the emulation, or of what has started it."""
    return file.startswith(OWN_FOLDERS) or file in ("<frozen runpy>", "<string>")


@functools.cache
def _line_of_jump(code: CodeType, offset: int) -> int:
    """Signals are often handled at the jump that ends a loop's body, which may have no line of its
    own. Return the line to which it jumps.
    """
    jumps = {i.offset: i.argval for i in dis.get_instructions(code) if i.opcode in dis.hasjrel}
    target = jumps.get(offset, offset)
    lines = (line for _, end, line in code.co_lines() if line and end > target)
    return next(lines, code.co_firstlineno)


def frame_to_charge(frame: FrameType | None) -> FrameType | None:
    """Return the frame whose time a signal has sampled in `frame`. Signals are often handled as a
    function begins. It has done nothing by then, so the time is that of the line which calls it.
    """
    if frame is None or frame.f_lasti < 0:
        return frame
    opcode, argument = frame.f_code.co_code[frame.f_lasti : frame.f_lasti + 2]
    # The two lowest bits are 0 at a function's start, and not after a `yield` or an `await`.
    return frame.f_back if opcode == dis.opmap["RESUME"] and not argument & 3 else frame


def stack_of(frame: FrameType | None) -> Stack:
    """Return the frames that led to `frame`."""
    frames = []
    while frame is not None:
        code = frame.f_code
        if not is_own(code.co_filename):
            line = frame.f_lineno or _line_of_jump(code, frame.f_lasti)
            frames.append(Frame(code.co_filename, line, code.co_name))
        frame = frame.f_back
    return tuple(frames)


def current_stack() -> Stack:
    """Return the frames of the script that led to this call."""
    return stack_of(sys._getframe(1))


class _StackCache:
    """Spares a call in a long loop the search for its line numbers."""

    def __init__(self) -> None:
        self._by_path: dict[tuple[int, ...], Stack] = {}
        self._unique: dict[Stack, Stack] = {}
        self._codes: list[CodeType] = []
        """Keeps the code objects alive, so that their ids stay theirs."""

    def current(self) -> Stack:
        """Return what `current_stack` would. Equal stacks are the same object."""
        return self.of(sys._getframe(1))

    def of(self, innermost: FrameType | None) -> Stack:
        """Return what `stack_of` would."""
        path: list[int] = []
        frame = innermost
        while frame is not None:
            path += (id(frame.f_code), frame.f_lasti)
            frame = frame.f_back
        if (stack := self._by_path.get(key := tuple(path))) is None:
            stack = stack_of(innermost)
            stack = self._by_path[key] = self._unique.setdefault(stack, stack)
            self._codes += (each.f_code for each, _ in traceback.walk_stack(innermost))
        return stack


STACKS = _StackCache()


class Replacements:
    """Collects new values for names, which `apply` also sets in modules that imported the old."""

    def __init__(self) -> None:
        self._by_old_id: dict[int, tuple[object, object]] = {}

    def set(self, owner: object, name: str, new: object) -> None:
        """Replace a function or a class of a module."""
        old = getattr(owner, name, None)
        if callable(old):
            self._by_old_id[id(old)] = old, new
        setattr(owner, name, new)

    def apply(self) -> None:
        """Update the modules of PyTorch that have done `from … import`."""
        for name, module in list(sys.modules.items()):
            if name.partition(".")[0] == "torch" and not name.startswith(("torch._C", "torch._VF")):
                names = getattr(module, "__dict__", {})
                for key in [key for key, value in names.items() if id(value) in self._by_old_id]:
                    names[key] = self._by_old_id[id(names[key])][1]
