"""Times a call that a program's coroutine awaits, and counts the bytes that it reads."""

import asyncio
from typing import Any

from emucoll.programs.calls import CallSite
from emucoll.programs.process import EmulatedProcess

_IS_COUNTING = "_emucoll_is_counting"
"""The attribute of a stream that is set while a call is counted, since its methods call others."""
_real_current_task = asyncio.current_task


def is_being_counted(stream: object) -> bool:
    """Return whether the running task is inside a counted read of this stream."""
    return vars(stream).get(_IS_COUNTING) is _real_current_task()


async def counted_call(
    process: EmulatedProcess, site: CallSite, function: Any, arguments: Any, keywords: Any
) -> Any:
    """Await a call, and add its time and the bytes that it has read to `site`."""
    clock, on_end = process.rank.clock, None
    if process.shared.on_call is not None and site.operation == "read":
        transport = vars(arguments[0]).get("_transport")
        on_end = process.observe_call(site, getattr(transport, "peer", None))
    began_s, reader = clock.now(), vars(arguments[0]) if site.operation == "read" else None
    if reader is not None:
        reader[_IS_COUNTING] = _real_current_task()
    try:
        result = await function(*arguments, **keywords)
    except (Exception, asyncio.CancelledError) as error:
        if on_end is not None:
            on_end(error)
        raise
    finally:
        site.wait_s += clock.now() - began_s
        if reader is not None:
            reader.pop(_IS_COUNTING, None)
    if on_end is not None:
        on_end(result)
    if reader is not None:
        site.received_bytes += len(result)
    return result
