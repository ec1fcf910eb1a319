"""Follows the ordinary output in one file: training steps, and the statement that training ended.

Only these show that a job went on after an error. Their place in the file is weak evidence,
because a process's buffered stdout is written when it exits, and so after its traceback.
"""

import re
from collections import deque
from typing import NamedTuple

from emucoll.harness.diagnosis.diagnose.clock import find_time
from emucoll.harness.diagnosis.diagnose.schema import SourceLine
from emucoll.harness.diagnosis.diagnose.stderr.messages import TIME_WINDOW, split_line

_STEP_WORDS = ("step", "iter", "epoch", "loss", "it/s", "s/it")
_COUNTER = re.compile(
    r"(?:(?<![\w-])|global_|train_)(?:step|iter|iteration|epoch)[\s:=#\[('\"]{1,12}"
    r"(?P<count>\d{1,12})(?:\s*/\s*(?P<total>\d{1,12}))?"
    r"|\| *(?P<bar_count>\d{1,12})/(?P<bar_total>\d{1,12}) \["
)
_LOSS = re.compile(r"loss['\"]?[\s:=]{1,4}(?P<loss>\d[\d.]{0,20})")
_NO_TRAINING = re.compile(r"error|fail|exception|cancel|abort|signal|loading|download|fetching")
_FINISH_WORDS = (
    *("finish", "complete", "done", "train_runtime", "` stopped", "exits successfully"),
    *("training t", "bounds values", "succeeded"),
)
_EVALUATION = re.compile(r"eval|valid|\btest|predict")
_TRACKER = re.compile(r"\b(?:wandb|swanlab|comet info): ")
"""Matches the lines of experiment trackers, which repeat the last metrics when a program exits."""
_FINAL_METRIC = re.compile(r"\b(?:final|best)(?:\b|_)")
_DEEPSPEED_SIZE = re.compile(r"launch\.py.* dist_world_size=(?P<size>\d{1,7})")
_FRAMEWORK_FINISHED = re.compile(
    r"\[after training is done\]|'train_runtime':|`trainer\.fit` stopped: `max_"
    r"|worker group successfully finished|^wandb: +(?:train/)?train_runtime +\d"
    r"|# out of bounds values *: 0 ok"  # nccl-tests
    r"|\bjob '[\w-]+' succeeded"  # Ray
)
_PROGRAM_FINISHED = re.compile(
    r"\b(?:training (?:is |has )?(?:finished|completed?|done)|(?:finished|completed|done) training)"
    r"\b(?! (?:for|of|on|epoch|step|data))"
    r"|(?P<duration>\btraining (?:time|took):? \d+:\d\d:\d\d[\d.]*\s*$)"
)
_LOGGER = re.compile(r"\binfo\b|\[rank ?\d+\]|\d\d:\d\d:\d\d[\d,.]* - ")
_SOUNDS_LIKE_ERROR = re.compile(
    r"(?i)error\b|\bfail|\bfatal|not found|no such|cannot|can't|could not|unable|invalid|denied"
    r"|\bexpected|must be|out of memory|mismatch"
)
_LAUNCHER_NOISE = re.compile(
    r"(?i)distributed[./]elastic|launch\.py|^srun:|^slurmstepd|warn|^[\W_]*$|^wandb:|%\|"
)
_RECENT_LINES = 24
_MAX_UNPARSED = 1024


class Step(NamedTuple):
    """A line that reports a step of training."""

    line: int
    text: str
    counters: tuple[int, ...]
    """Its epoch, step and the like, in the order in which it prints them."""
    loss: str
    is_short_of_total: bool
    """True if it says that a tenth or more of the steps remain, as `30/100` does."""

    @property
    def time_s(self) -> float | None:
        """The time that the line prints."""
        return find_time(self.text[:TIME_WINDOW])

    def repeats(self, other: Step) -> bool:
        """Return whether both lines are about the same step. Without a counter, the loss tells."""
        return (self.counters or self.loss) == (other.counters or other.loss)


class Progress:
    """The training steps in one file, and its latest lines."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._recent: deque[tuple[int, str]] = deque(maxlen=_RECENT_LINES)
        self._steps: deque[Step] = deque(maxlen=2)
        self._unparsed: deque[tuple[int, str]] = deque(maxlen=_MAX_UNPARSED)
        """The latest lines that may be steps. Most steps of a long log are never asked for."""
        self.last_mentions: deque[int] = deque(maxlen=20)
        """The numbers of the last lines that have a word such as `step`, in any form."""
        self.finish: SourceLine | None = None
        """The statement that training has ended, unless further steps follow it."""
        self.has_exited_well = False
        """Whether that is DeepSpeed's statement about the last of all processes."""
        self._running_processes = 0
        self._last_exception_line = 0
        self._shows_failures = False
        """Whether the file has torchrun's stderr, in which a crash would be reported."""

    @property
    def steps(self) -> deque[Step]:
        """The last two different steps. One proves little: a progress bar repeats it on exit."""
        while self._unparsed:
            self._add_step(*self._unparsed.popleft())
        return self._steps

    def feed(self, number: int, line: str, lowered: str, wants_step: bool) -> Step | None:
        """Read a line. If `wants_step`, return the step that it reports."""
        self._recent.append((number, line))
        if "traceback" in lowered or "interrupt" in lowered:
            self._last_exception_line = number
        if "dist_world_size=" in line and (size := _DEEPSPEED_SIZE.search(line)):
            self._running_processes = int(size["size"])
        if any(map(lowered.__contains__, _FINISH_WORDS)) and self._says_finished(lowered):
            self.finish = next(split_line(self._name, number, line)).line
            return None
        if not any(map(lowered.__contains__, _STEP_WORDS)) or 'file "' in lowered:
            return None
        if _TRACKER.search(lowered):
            return None
        self.last_mentions.append(number)
        if not (wants_step or self.finish):
            self._unparsed.append((number, line))
            return None
        last = self.steps[-1] if self.steps else None
        step = self._add_step(number, line)
        # A progress bar is closed after the statement, with the step that it had reached.
        is_new = step is not None and not (last and step.repeats(last))
        is_training = "%|" not in line or (step is not None and step.is_short_of_total)
        is_summary = step is not None and not step.counters and _FINAL_METRIC.search(lowered)
        if is_new and is_training and not (is_summary or _EVALUATION.search(lowered)):
            self.finish, self.has_exited_well = None, False
        return step

    def note_start(self, is_torchrun: bool) -> None:
        """Note that a launcher starts a program, so that an earlier one's end is not the job's."""
        self.finish, self.has_exited_well = None, False
        self._shows_failures |= is_torchrun

    def finishes_after(self, number: int) -> bool:
        """Return whether training has finished in spite of what the line with this number says."""
        if self.finish is None or (self.finish.line or 0) < number:
            return False
        return self.has_exited_well or self.goes_on_after(number)

    def goes_on_after(self, number: int) -> bool:
        """Return whether two different steps follow the line with this number."""
        return len(self.steps) == 2 and self.steps[0].line > number

    def time_of_previous_line(self) -> float | None:
        """Return the time of the line before the current one, such as a logger's before a
        traceback. A step's time does not count, since later steps may still be in a buffer.
        """
        if len(self._recent) < 2 or self._recent[-2][0] in self.last_mentions:
            return None
        return find_time(self._recent[-2][1][:TIME_WINDOW])

    def last_message(self) -> SourceLine | None:
        """Return the last output since the last step and before the current line, apart from that
        of launchers. A line that sounds like an error is preferred.
        """
        last_step = self.steps[-1].line if self.steps else 0
        messages = [
            message._replace(whole_line=message.text).line
            for number, line in list(self._recent)[-2::-1]
            for message in split_line(self._name, number, line)
            if number > last_step and not _LAUNCHER_NOISE.search(message.text.strip())
        ]
        return max(messages, key=sounds_like_error, default=None)

    def _add_step(self, number: int, line: str) -> Step | None:
        step = _parse_step(number, line)
        if step is not None and not (self._steps and step.repeats(self._steps[-1])):
            self._steps.append(step)
        return step

    def _says_finished(self, lowered: str) -> bool:
        if "exits successfully" in lowered:
            self._running_processes -= 1
            self.has_exited_well = self._running_processes == 0
            return self.has_exited_well
        if _FRAMEWORK_FINISHED.search(lowered):
            return True
        statement = _PROGRAM_FINISHED.search(lowered)
        if statement is None or _NO_TRAINING.search(lowered):
            return False
        # Programs print the duration in a `finally` block, too.
        if statement["duration"] and not self.goes_on_after(self._last_exception_line):
            return False
        # A batch script prints such words even after a crash, but without a logger's prefix.
        if not (self._shows_failures or _LOGGER.search(lowered, 0, statement.start())):
            return False
        return len(self.steps) == 2 and not self.steps[-1].is_short_of_total


def sounds_like_error(line: SourceLine) -> bool:
    """Return whether a line of no known form has the words of an error message."""
    return _SOUNDS_LIKE_ERROR.search(line.text) is not None


def _parse_step(number: int, line: str) -> Step | None:
    lowered = line.lower()
    matches, loss = list(_COUNTER.finditer(lowered)), _LOSS.search(lowered)
    if not (matches or loss) or _NO_TRAINING.search(lowered):
        return None
    counts = [
        (int(match["count"] or match["bar_count"]), int(match["total"] or match["bar_total"] or 0))
        for match in matches
    ]
    is_short = any(count + 1 < 0.9 * total for count, total in counts)
    counters = tuple(count for count, _ in counts)
    return Step(number, line, counters, loss["loss"] if loss else "", is_short)
