"""Recognizes the work of the libraries that manage a cache.

A cache's folder may hold anything else, too, so it is layered like any other. Only what such a
library adds there becomes real, so that no later run has to download or compile it again.
"""

import re
import sys
from traceback import walk_stack

from emucoll.harness.runtime.layer.real_files import stamp_of
from emucoll.source_files import is_own_file

_LIBRARIES = re.compile(
    r"(huggingface_hub\.(file|_snapshot)_download|datasets|transformers\.dynamic_module_utils"
    r"|triton|torch\.(hub|_inductor|utils\.cpp_extension))(\.|$)"
)
_EXPORTS = ("save_to_disk", "to_csv", "to_json", "to_parquet")
"""What these methods of a data set write is the script's own output."""
_PART_OF_DOWNLOAD = re.compile(r"\.incomplete$|/(models|datasets|spaces)--[^/]+/refs/")


def is_bookkeeping(path: str) -> bool:
    """Return whether a file is one that these libraries change again and again: a lock, an
    unfinished download, or the Hub's pointer to the latest revision.
    """
    if path.endswith(".lock"):  # a file such as `uv.lock` has content
        size, _ = stamp_of(path) or (0, 0)
        return size == 0
    return _PART_OF_DOWNLOAD.search(path) is not None


def is_called_by_library() -> bool:
    """Return whether such a library is at work between the user's code and this call."""
    has_library = False
    for frame, _ in walk_stack(sys._getframe()):
        if is_own_file(frame.f_code.co_filename):
            break
        if _LIBRARIES.match(str(frame.f_globals.get("__name__"))):
            if frame.f_code.co_name in _EXPORTS:
                return False
            has_library = True
    return has_library
