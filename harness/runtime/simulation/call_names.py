"""The names by which a fault waits for a call of a program."""

import os
import posix  # a rank would reach its layer of files through `os`
import re
import sys
from functools import cache

from emucoll.programs.calls import RETURN, CallSite, LocalCall
from emucoll.source_files import loaded_files


def name_call(site: CallSite) -> str:
    """Return a name such as `mine.py:17`, or `rename:mine.py:17` for a change to a file."""
    if site.operation == RETURN:
        return RETURN
    line = f"{_distinct_name(site.code.co_filename)}:{site.line}"
    return f"{site.operation}:{line}" if isinstance(site, LocalCall) else line


def is_named(site: CallSite, name: str) -> bool:
    """Return whether a name stands for a call. It may have any number of the file's folders."""
    if isinstance(site, LocalCall):
        # These count apart from the store's calls at the same line.
        operation, _, name = name.partition(":")
        if operation != site.operation:
            return False
    elif name == site.operation:
        return True
    line = f"/{_simplify(site.code.co_filename)}:{site.line}"
    return site.operation != RETURN and line.endswith(f"/{name}")


@cache
def _simplify(path: str) -> str:
    return re.sub(r"[^\w./-]", "_", path.lower(), flags=re.ASCII)


@cache
def _distinct_name(path: str) -> str:
    """Return a file's name, with its folders if its package has several, as PyTorch has api.py."""
    top, name = os.path.split(path)
    while posix.access(f"{top}/__init__.py", os.F_OK) and top != "/":
        top = os.path.dirname(top)
    imported = path.removeprefix(f"{top}/")
    package = imported.partition("/")[0]
    files = loaded_files(module for module in list(sys.modules) if module.startswith(f"{package}."))
    has_namesake = any(file != path and file.endswith(f"/{name}") for file in files.values())
    return _simplify(imported if has_namesake else name)
