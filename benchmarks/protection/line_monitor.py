"""Marks each line of the source that this process executes, in a table that it shares with pytest.

The recorder installs this module, so that every Python process imports it at its start. A line is
reported only once, so the tests run at nearly their usual speed. The table is shared memory, and
so also has the lines of a process that is killed. It cannot be a file, since emucoll would keep the
changes to that apart.
"""

import ctypes
import marshal
import os
import sys
from types import CodeType

TABLE_VARIABLE = "EMUCOLL_LINE_TABLE"
"""Names a file with the table's id, its size, and the position of each source file in it."""
_TOOL = 5  # Python reserves the others for debuggers, profilers and the like, or emucoll uses them


def start(description: str) -> memoryview:
    """Begin to mark lines, and return the table, which has a byte for each."""
    with open(description, "rb") as file:
        table_id, size, starts = marshal.load(file)
    attach = ctypes.CDLL(None, use_errno=True).shmat
    attach.restype = ctypes.c_ssize_t
    if (address := attach(table_id, None, 0)) == -1:
        raise OSError(ctypes.get_errno(), "the table of lines cannot be attached")
    table = memoryview((ctypes.c_char * size).from_address(address)).cast("B")
    monitoring = sys.monitoring

    def watch_lines(code: CodeType, _offset: int) -> object:
        if code.co_filename in starts and code.co_name != "<module>":
            monitoring.set_local_events(_TOOL, code, monitoring.events.LINE)
        return monitoring.DISABLE

    def mark(code: CodeType, line: int) -> object:
        table[starts[code.co_filename] + line] = 1
        return monitoring.DISABLE

    monitoring.use_tool_id(_TOOL, "emucoll's tests")
    monitoring.register_callback(_TOOL, monitoring.events.PY_START, watch_lines)
    monitoring.register_callback(_TOOL, monitoring.events.LINE, mark)
    monitoring.set_events(_TOOL, monitoring.events.PY_START)
    return table


def start_if_recording() -> None:
    """Mark lines if a recorded test has started this process."""
    # A virtual environment executes its .pth files twice.
    if TABLE_VARIABLE in os.environ and sys.monitoring.get_tool(_TOOL) is None:
        try:
            start(os.environ[TABLE_VARIABLE])
        except OSError:  # the test has given the process another user
            pass
