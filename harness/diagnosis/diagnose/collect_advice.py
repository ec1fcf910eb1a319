"""Says which files to keep the next time, with the variables of the user's PyTorch release."""

import re

from emucoll.harness.spec.releases import Release, parse_release

_LOG_ADVICE = (
    "Next time, save every rank's stderr and NCCL log (NCCL_DEBUG=INFO "
    "NCCL_DEBUG_SUBSYS=INIT,BOOTSTRAP,ENV NCCL_DEBUG_FILE=nccl.%h.%p), and run `ncclras -v` while "
    "the job hangs."
)
_OLDEST: Release = (0, 0)
_NEWEST: Release = (999, 0)
_READABLE_DUMPS: Release = (2, 4)
"""PyTorch 2.2 and 2.3 write dumps whose calls cannot be matched across ranks."""
_NEUTRAL_NAMES: Release = (2, 8)
"""Since this release the variables begin with TORCH_FR, and gloo has a flight recorder. The older
names still work.
"""
_XDG_FOLDER = "(in recent releases to $XDG_CACHE_HOME/torch, if that is set)"
_DEFAULT_FILES: tuple[tuple[Release, Release, str], ...] = (
    (_OLDEST, (2, 6), "/tmp/nccl_trace_rank_N"),
    ((2, 7), (2, 8), "~/.cache/torch/nccl_trace_rank_N"),
    ((2, 10), _NEWEST, f"~/.cache/torch/comm_lib_trace_rank_N {_XDG_FOLDER}"),
    ((2, 7), _NEWEST, f"~/.cache/torch/*_trace_rank_N {_XDG_FOLDER}"),
    (_OLDEST, _NEWEST, f"/tmp or ~/.cache/torch {_XDG_FOLDER}"),
)
"""Where the releases from the first to the second write dumps."""
_PRINTED_RELEASE = re.compile(
    r"(?<![a-z])(?:py)?torch(?:\.__version__|[ _]version)?[\"']?(?:\s*[:=]+\s*|[-/ ])[\"']?v?"
    r"(?P<release>[12]\.\d{1,2})(?!\d)",
    re.I,
)
_MESSAGE_FORMS: tuple[tuple[re.Pattern[str], Release, Release], ...] = (
    (re.compile(r"\[[EWI] ProcessGroupNCCL\.cpp:"), _OLDEST, (2, 3)),
    (re.compile(r"\[[EWI]\d{3,4} [\d:.]+ ProcessGroupNCCL\.cpp:"), (2, 4), _NEWEST),
    (re.compile(r"\[PG \d+ (?:\(\S*\) )?Rank \d+\]"), (2, 3), (2, 4)),
    (re.compile(r"\[PG ID \d+ PG GUID "), (2, 5), _NEWEST),
    (re.compile(r"ProcessGroupNCCL::(?:Watchdog|HeartbeatMonitor)::"), (2, 8), _NEWEST),
    (re.compile(r"ProcessGroupNCCL::ncclCommWatchdog"), _OLDEST, (2, 7)),
)
"""Forms of messages, each with the first and the last release that may print it."""


class ReleaseHints:
    """What a job's files reveal about its PyTorch release."""

    def __init__(self) -> None:
        self._first, self._last = _OLDEST, _NEWEST
        self._mentions_gloo = self._mentions_nccl = False

    def note_line(self, line: str) -> None:
        """Look for a sign of the release in a line about torch, gloo or ProcessGroupNCCL."""
        self._mentions_gloo |= "gloo" in line.lower()
        self._mentions_nccl |= "NCCL" in line
        if printed := _PRINTED_RELEASE.search(line):
            release = parse_release(printed["release"])
            self._narrow(release, release)
        for form, first, last in _MESSAGE_FORMS:
            if form.search(line):
                self._narrow(first, last)

    def note_dump_version(self, version: str) -> None:
        """Note the format version of a flight-recorder dump, which is not that of PyTorch."""
        if (2, 0) <= (number := parse_release(version)) <= (2, 4):
            self._narrow(_READABLE_DUMPS, (2, 7))
        elif number >= (2, 9):
            self._narrow(_NEUTRAL_NAMES, _NEWEST)

    def collect_advice(self) -> str:
        """Return which logs and dumps to keep, how to turn them on, and where they land."""
        # Signs that contradict each other tell nothing.
        first, last = (self._first, self._last) if self._first <= self._last else (_OLDEST, _NEWEST)
        if self._mentions_gloo and not self._mentions_nccl:
            return f"Next time, save every rank's stderr. {_gloo_dump_advice(last)}"
        return f"{_LOG_ADVICE} {_nccl_dump_advice(first, last)}"

    def _narrow(self, first: Release, last: Release) -> None:
        self._first, self._last = max(self._first, first), min(self._last, last)


def _gloo_dump_advice(last: Release) -> str:
    if last < _NEUTRAL_NAMES:
        return "Flight-recorder dumps of gloo's collectives need PyTorch 2.8 or later."
    return (
        "gloo writes no dump by itself. Set TORCH_FR_BUFFER_SIZE=2000, and after an error have "
        "rank N write the bytes of torch._C._distributed_c10d._dump_fr_trace() to the file "
        "trace_N."
    )


def _nccl_dump_advice(first: Release, last: Release) -> str:
    if last < _READABLE_DUMPS:
        return "emucoll can read flight-recorder dumps only from PyTorch 2.4 or later."
    size, prefix = "TORCH_FR_BUFFER_SIZE=2000", "TORCH_FR_DUMP_TEMP_FILE"
    old_size, old_prefix = "TORCH_NCCL_TRACE_BUFFER_SIZE=2000", "TORCH_NCCL_DEBUG_INFO_TEMP_FILE"
    if last < _NEUTRAL_NAMES:
        size, prefix = old_size, old_prefix
    elif first < _NEUTRAL_NAMES:
        size += f" (before PyTorch 2.8: {old_size})"
        prefix += f" (before PyTorch 2.8: {old_prefix})"
    places = (files for since, until, files in _DEFAULT_FILES if since <= first and last <= until)
    return (
        f"For flight-recorder dumps, set TORCH_NCCL_DUMP_ON_TIMEOUT=1 and {size}. Each host "
        f"writes them to {next(places)}, unless {prefix} sets another "
        "prefix."
    )
