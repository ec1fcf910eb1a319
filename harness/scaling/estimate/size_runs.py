"""Describes how the run of one size has ended, and chooses the sizes that leave a remainder."""

import re

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import as_sentence
from emucoll.harness.results.schema import RunError
from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.harness.scaling.estimate.schema import SizeRun
from emucoll.source_files import is_own_file

_FRAME = re.compile(r'File "(.+)", line (\d+)')
_ADVISED_LINE = re.compile(r"Look at (.+?:\d+)\.(?: |$)")
_PLACE_OF_EXCEPTION = re.compile(r" at \S+:\d+ in \S+(, called at \S+)?$")
_MAX_DETAIL = 300


def uneven_sizes(ranks_per_host: int) -> list[int]:
    """Return a size of whole hosts that is no power of two, and one with a partly filled host."""
    return [3 * ranks_per_host, 12 * ranks_per_host + (ranks_per_host // 2 | 1)]


def is_timeout_or_limit(error: RunError) -> bool:
    """Return whether a job has failed only because a setting is too low for it."""
    return error.code in (ErrorCode.TIMEOUT, ErrorCode.LIMIT_REACHED)


def traceback_lines(error: RunError) -> list[str]:
    """Return the user's lines that have led to an exception, or else those of packages."""
    frames = _FRAME.findall("\n".join(error.traceback))
    # A frame of Cython has the path from which its package was built.
    in_python = (frame for frame in frames if not frame[0].endswith((".pyx", ".pxd", ".pxi")))
    own_frames = [frame for frame in in_python if is_own_file(frame[0])]
    return [f"{short_path(file)}:{line}" for file, line in own_frames or frames[-1:]]


def failure_location(error: RunError) -> str | None:
    """Return the line of the user's code that has raised an error, or where ranks hang."""
    # An error without advice of its own, such as that of a schedule, has it in its evidence.
    advised = _ADVISED_LINE.match(error.next or error.evidence or "")
    if advised is not None and error.code == ErrorCode.TIMEOUT:  # another rank has caused it
        return advised[1]
    if lines := traceback_lines(error):
        return lines[-1]
    for place in error.stacks.places if error.stacks else ():
        if place.is_users:
            return f"{place.file}:{place.line}"
    return None if advised is None else advised[1]


def describe_failure(error: RunError) -> str:
    """Return what has happened, without the traceback."""
    detail = _PLACE_OF_EXCEPTION.sub("", "".join((error.evidence or "").splitlines()[-1:]))
    if len(detail) > _MAX_DETAIL:  # a timeout may list a key for each rank
        detail = f"{detail[:_MAX_DETAIL]}…"
    what = error.what.rstrip(".")
    return as_sentence(f"{what}: {detail.rstrip(': ')}" if detail else what)


def failed_run(n: int, error: RunError) -> SizeRun:
    """Return the run of `n` ranks that has ended with this error."""
    return SizeRun(
        n=n, outcome="failed", location=failure_location(error), reason=describe_failure(error)
    )
