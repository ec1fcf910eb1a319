"""Shows on stderr how far a run is: as a bar on a terminal, else as a plain line every few seconds.

Progress never writes to stdout and never fails a run: if stderr is closed or full, only the
progress ends. It takes almost none of the CPU that the run is measured on: it has no thread and
draws at most twice a second. It knows nothing of messages and sockets; the controller calls
`update`.
"""

import contextlib
import os
import re
import select
import sys
import time
from collections.abc import Callable, Mapping
from io import TextIOBase
from typing import TextIO, cast

from emucoll.harness.formatting import pluralize, printable, printable_lines
from emucoll.harness.reflow import Reflowable, fit_for
from emucoll.harness.report.live.board import Bar, current_board

PLAIN_INTERVAL_S = 5.0
"""The least number of seconds between two plain lines."""
DRAW_INTERVAL_S = 0.5
"""The least number of seconds between two drawings of the bar."""
MIN_COLUMNS_FOR_DETAIL = 60
"""The least width of a terminal, in columns, at which elapsed time and detail are shown besides the
bar and the time left.
"""
ESTIMATING = "estimating time left"
"""What a bar shows in place of the time left while too little is done for an estimate."""
_STAGE_LABELS = {
    "launching": "launching processes",
    "forming": "forming the ring",
    "records": "preparing the records",
    "gathering": "gathering blocks",
    "program": "running the program",
}
"""The stages of a run in a log and on the live page. A bar has room only for their names."""
_STATE_PHASES = ("starting", "done", "never-started", "external", "crashed")
"""The phases that describe a rank, and so read as `8 done` rather than `8 in done`."""
_PLAIN_STEP = re.compile(r"^\[ *[\d.]+ s\] .+?: (\d+)% done \((.+)\)$", re.MULTILINE)
"""The line that `Progress.step` writes where there is no terminal."""
_PLAIN_ACTIVITY = re.compile(r"^\[ *[\d.]+ s\] .+?: (.+)$", re.MULTILINE)
"""The same for `Progress.activity`, which has no fraction."""


class Progress:
    """The progress of one run. With `enabled` False only notes are written."""

    def __init__(
        self,
        enabled: bool = True,
        stream: TextIO | None = None,
        clock: Callable[[], float] = time.monotonic,
        verbose: bool = False,
    ) -> None:
        """Show progress on `stream`, by default stderr: as a bar if that is a terminal, otherwise
        as plain lines. With `enabled` False only notes, such as warnings, are written.
        `verbose` shows details on a terminal, too.
        """
        self._out = _SafeStream(sys.stderr if stream is None else stream)
        self._clock = clock
        self._started = clock()
        self._last_shown = float("-inf")
        self._enabled = enabled
        self._verbose = verbose
        self.expects_more_runs = False
        """True if the command starts more runs after this one. A Ctrl-C that comes too late to end
        this run must then still stop the command.
        """
        self.spaces_out_lines = False
        """True if plain lines become rarer as time passes, down to one in a minute."""
        self._bar = _Bar(self._out) if enabled and self._out.can_redraw() else None

    @property
    def is_watched(self) -> bool:
        """Whether updates are shown anywhere: on stderr, or on a live page."""
        return self._enabled or current_board() is not None

    def update(
        self,
        phase_counts: Mapping[str, int],
        nranks: int,
        stage: str,
        fraction: float,
        time_left_s: float | None = None,
        detail: str | None = None,
    ) -> None:
        """Show how many ranks are in each phase, the share of `stage` that is done (0 to 1), and
        the seconds that the stage will still take (None: not known yet). With a `detail`, a
        terminal or a log shows that instead, for work whose length nobody knows.

        This may be called at any rate. Every call is posted to the live web page's board, if there
        is one, but the terminal is not redrawn if it was drawn a moment ago.
        """
        if (board := current_board()) is not None:
            bar = Bar(_STAGE_LABELS.get(stage, stage), fraction, time_left_s)
            board.post_phases(bar, phase_counts)
        if not self._is_due():
            return
        if detail is not None:
            self._show(stage, None, "", detail)
        else:
            time_left = ESTIMATING if time_left_s is None else _time_left_text(time_left_s)
            self._show(stage, fraction, time_left, _ranks_text(phase_counts, nranks))

    def step(self, stage: str, fraction: float, detail: str, time_left_s: float | None) -> None:
        """Show progress of work that is not counted in ranks, on the terminal and on the live web
        page's board if there is one. `fraction` is the share of `stage` that is done, and `detail`
        says what is being done. With `time_left_s` None nothing is said about the time left.
        """
        if (board := current_board()) is not None:
            board.overall_progress = Bar(detail, fraction, time_left_s)
        if self._is_due():
            time_left = "" if time_left_s is None else _time_left_text(time_left_s)
            self._show(stage, fraction, time_left, detail)

    def activity(self, stage: str, detail: str) -> None:
        """Show what is being done, if nobody knows how much of the work that is."""
        if (board := current_board()) is not None:
            board.overall_progress = Bar(detail, 0.0, None)
        if self._is_due():
            self._show(stage, None, "", detail)

    def _is_due(self) -> bool:
        """Return whether progress is shown at all and enough time has passed since the last
        drawing.
        """
        interval = DRAW_INTERVAL_S
        if self._bar is None:
            interval = PLAIN_INTERVAL_S
            if self.spaces_out_lines:
                interval = min(60.0, max(interval, (self._last_shown - self._started) / 4))
        return self._enabled and self._clock() - self._last_shown >= interval

    def _show(self, stage: str, fraction: float | None, time_left: str, detail: str) -> None:
        """Draw the progress bar or, where there is no terminal, write a plain line."""
        now = self._last_shown = self._clock()
        if fraction is not None:
            fraction = min(1.0, max(0.0, fraction))
        # These texts can hold names that users chose, so control characters are escaped.
        stage, detail = printable(stage), printable(detail)
        if self._bar is not None:
            self._bar.draw(stage, fraction, time_left, detail)
        elif fraction is None:
            label = _STAGE_LABELS.get(stage, stage)
            self._out.write_line(f"[{now - self._started:7.1f} s] {label}: {detail}")
        else:
            text = _join_texts(f"{fraction:.0%} done", "" if time_left == ESTIMATING else time_left)
            text += f" ({detail})" if detail else ""
            label = _STAGE_LABELS.get(stage, stage)
            self._out.write_line(f"[{now - self._started:7.1f} s] {label}: {text}")

    def note(self, text: str) -> None:
        """Write a line that stays on the screen, such as a warning, above the bar if there is
        one. Control characters other than line breaks are escaped.
        """
        if not isinstance(text, Reflowable):  # the writers of these have escaped them
            text = printable_lines(text)
        if self._bar is not None:
            self._bar.note(text)
        else:
            self._out.write_line(text)

    def detail(self, text: str) -> None:
        """Write a note that belongs in a log, such as process ids. A terminal shows it only with
        `verbose`.
        """
        if self._verbose or not self._out.isatty():
            self.note(text)

    def show_output(self, line: str) -> None:
        """Write a line that the user's program has printed, also where notes are dropped."""
        Progress.note(self, line)

    def close(self) -> None:
        """Remove the bar and show nothing more. It may be called twice."""
        if self._bar is not None:
            self._bar.close()
            self._bar = None
        self._enabled = False


class Silent(Progress):
    """A progress that shows nothing, for runs within a command that shows a progress of its own."""

    def __init__(self) -> None:
        super().__init__(enabled=False)
        self.expects_more_runs = True  # the enclosing command goes on after each run

    def note(self, text: str) -> None:
        """Drop the note."""


class Callback(Silent):
    """A progress that is passed to a function instead of stderr. At most twice a second the
    function receives the stage, the share of it that is done (0 to 1) and what is being done.
    """

    def __init__(self, call: Callable[[str, float, str], None] | None) -> None:
        """Pass progress to `call`, or to nobody if it is None."""
        super().__init__()
        self._callback = call

    def _is_due(self) -> bool:
        return self._callback is not None and self._clock() - self._last_shown >= DRAW_INTERVAL_S

    def _show(self, stage: str, fraction: float | None, time_left: str, detail: str) -> None:
        """Pass the progress to the callback instead of drawing it."""
        self._last_shown = self._clock()
        if self._callback is not None:
            self._callback(
                stage, min(1.0, max(0.0, fraction or 0.0)), _join_texts(time_left, detail)
            )


class _Bar:
    """A bar drawn by rich, only when `draw` is called: without rich's own thread, and without its
    redirection of stdout.

    On a narrow terminal the bar and the detail shrink first; below MIN_COLUMNS_FOR_DETAIL columns
    only the stage, the bar, the percentage and the time left remain.
    """

    def __init__(self, out: _SafeStream) -> None:
        """Start the bar on `out`. A narrow terminal gets no elapsed time and no detail."""
        # Imported here: where stderr is no terminal, rich's import would only cost time.
        from rich.console import Console
        from rich.progress import BarColumn, TaskProgressColumn, TextColumn, TimeElapsedColumn
        from rich.progress import Progress as RichProgress
        from rich.table import Column

        def column(ratio: int | None = None) -> Column:
            """Return a one-line column. Those with a `ratio` share the spare width by it."""
            return Column(no_wrap=True, overflow="ellipsis", ratio=ratio)

        self._out = out
        self._console = Console(file=cast(TextIO, out), highlight=False, markup=False)
        elapsed = TimeElapsedColumn(table_column=column())
        time_left = TextColumn("{task.fields[time_left]}", markup=False, table_column=column())
        detail = TextColumn("{task.fields[detail]}", markup=False, table_column=column(ratio=2))
        has_room = self._console.width >= MIN_COLUMNS_FOR_DETAIL
        self._progress = RichProgress(
            TextColumn("{task.description}", markup=False, table_column=column()),
            BarColumn(bar_width=None, table_column=column(ratio=1)),
            TaskProgressColumn(table_column=column()),
            *([elapsed, time_left, detail] if has_room else [time_left]),
            expand=True,
            console=self._console,
            auto_refresh=False,  # rich's thread would take CPU time from the measured run
            transient=True,  # the bar is erased at the end
            redirect_stdout=False,
            redirect_stderr=False,
        )
        self._task = self._progress.add_task("starting", total=1.0, time_left="", detail="")
        self._progress.start()

    def draw(self, stage: str, fraction: float | None, time_left: str, detail: str) -> None:
        # Without a total, the bar pulses and has no percentage.
        self._progress.tasks[0].total = None if fraction is None else 1.0
        self._progress.update(
            self._task, description=stage, completed=fraction, time_left=time_left, detail=detail
        )
        self._progress.refresh()

    def note(self, text: str) -> None:
        self._console.print(fit_for(self._out, text), soft_wrap=True)

    def close(self) -> None:
        self._progress.stop()


class _SafeStream(TextIOBase):
    """A wrapper of a stream that may fail: after the first failure everything that is written is
    dropped.

    Without it rich would react to a broken pipe by pointing stdout at /dev/null and ending the
    process.
    """

    def __init__(self, stream: TextIO | None) -> None:
        self._stream = stream

    @property
    def encoding(self) -> str:  # type: ignore[override]
        return getattr(self._stream, "encoding", None) or "utf-8"

    def isatty(self) -> bool:
        try:
            return self._stream is not None and self._stream.isatty()
        except ValueError:  # closed
            return False

    def can_redraw(self) -> bool:
        """Return whether a bar can be redrawn in place on this stream."""
        return self.isatty() and os.environ.get("TERM", "") not in ("", "dumb", "unknown")

    def fileno(self) -> int:
        if self._stream is None:
            raise OSError("no stderr")
        return self._stream.fileno()

    def writable(self) -> bool:
        return True

    def write(self, text: str) -> int:
        """Write the text, or drop it if writing would block or the stream has failed before. It is
        always reported as written, because progress output must never fail a run.
        """
        if self._stream is not None and is_ready_to_write(self._stream):
            try:
                self._stream.write(text)
            except OSError, ValueError:
                self._abandon_stream()
        return len(text)

    def write_line(self, text: str) -> None:
        self.write(f"{fit_for(self, text)}\n")
        self.flush()

    def flush(self) -> None:
        """Flush the stream. If that fails, all further output is dropped instead of raising."""
        if self._stream is not None:
            try:
                self._stream.flush()
            except OSError, ValueError:
                self._abandon_stream()

    def _abandon_stream(self) -> None:
        """Give the stream up, because it is closed, full or its reader is gone.

        Its descriptor is redirected to /dev/null, with what is still buffered: Python flushes
        stderr at exit, and a second failure there would change the exit code to 120.
        """
        stream, self._stream = self._stream, None
        if stream is not None:
            with contextlib.suppress(OSError, ValueError):
                devnull = os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC)
                try:
                    os.dup2(devnull, stream.fileno())
                finally:
                    os.close(devnull)


def last_step(log: str) -> tuple[str, float] | None:
    """Return the detail and the fraction of the last step that another process has logged."""
    steps = _PLAIN_STEP.findall(log)
    if not steps:
        activities = _PLAIN_ACTIVITY.findall(log)
        return (activities[-1], 0.0) if activities else None
    percent, detail = steps[-1]
    return detail, int(percent) / 100


def is_ready_to_write(stream: TextIO, patience_s: float = 0.0) -> bool:
    """Return whether a few lines can be written to `stream` within `patience_s` seconds without
    blocking. A pipe may be full, and a terminal may be stopped.
    """
    try:
        return bool(select.select([], [stream.fileno()], [], patience_s)[1])
    except OSError, ValueError:  # no descriptor, or closed: the write itself will show it
        return True


def _ranks_text(phase_counts: Mapping[str, int], nranks: int) -> str:
    """Return the number of ranks in each phase, such as `64 ranks: 60 in bootstrap, 4 done`."""
    phases = ", ".join(
        f"{count:,} {phase}" if phase in _STATE_PHASES else f"{count:,} in {phase}"
        for phase, count in phase_counts.items()
        if count
    )
    if phases and (silent := nranks - sum(phase_counts.values())) > 0:
        phases += f", {silent:,} not reported yet"
    return f"{pluralize(nranks, 'rank')}: {phases}" if phases else pluralize(nranks, "rank")


def _join_texts(*texts: str) -> str:
    return ", ".join(filter(None, texts))


def _time_left_text(seconds: float) -> str:
    """Return the time left as text: `about 1 min 20 s left`."""
    if not 0 <= seconds < 1e6:  # negative, NaN, or more than eleven days
        return "time left unknown"
    minutes, rest = divmod(round(seconds), 60)
    return f"about {minutes} min {rest} s left" if minutes else f"about {rest} s left"
