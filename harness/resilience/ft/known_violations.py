"""Recognizes a violation in another search, and gives a search its verdict."""

import hashlib
import os
import re
from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.exit_codes import OK, UNDECIDED, USAGE, WRONG
from emucoll.harness.formatting import pluralize
from emucoll.harness.resilience.ft.schema import FuzzResult, Violation
from emucoll.harness.results.failures import failure_result
from emucoll.harness.results.schema import RunError, RunFailed, RunWarning
from emucoll.harness.spec.text_files import parse_json, read_text
from emucoll.harness.spec.user_text import quoted

_FRAME = re.compile(r'File "(.*)", line \d+, in (.*)(?:\n    (.*))?')
_EXCEPTION = re.compile(r"^([\w.]+)(?::|$)", re.MULTILINE)
_ID_DIGITS = 8


class SearchInterrupted(KeyboardInterrupt):
    """Ctrl-C has ended a search, which had found `result` until then."""

    def __init__(self, result: FuzzResult) -> None:
        super().__init__()
        error = RunError(code=ErrorCode.INTERRUPTED, what="the search was interrupted")
        self.result = replace(result, ok=False, error=error)


def refusal(error: RunError) -> RunFailed:
    """Return the exception for code that cannot be searched."""
    return RunFailed(replace(failure_result(error.what, exit_code=USAGE), error=error))


def identify(error: RunError, detail: str = "") -> str:
    """Return the id of a way to fail. It has no numbers of lines or ranks, so an edit keeps it."""
    traceback = "\n".join(error.traceback)
    parts = [str(error.code), detail]
    for frame in list(_FRAME.finditer(traceback))[-1:]:
        parts += [os.path.basename(frame[1]), frame[2], frame[3] or ""]
        parts += _EXCEPTION.findall(traceback, frame.end())[:1]
    # After a timeout or a hang, the cause is where the other ranks are. Their functions are
    # compared, since a rank that polls is now at one line of its loop, and now at another.
    places = error.stacks.places if error.stacks else []
    parts += sorted({f"{os.path.basename(place.file or '')} {place.function}" for place in places})
    text = "\n".join(parts).encode(errors="replace")
    return hashlib.sha256(text).hexdigest()[:_ID_DIGITS]


class KnownViolations:
    """What `--accept` and `--compare` say."""

    def __init__(self, accept: Sequence[str], compare: str | None) -> None:
        """Raises UsageError."""
        self._accepted = {name.lower() for name in accept}
        for name in self._accepted:
            if not re.fullmatch(f"[0-9a-f]{{{_ID_DIGITS}}}", name):
                raise UsageError(
                    f"--accept {quoted(name)}: expected the id of a violation, such as 3fa2c910"
                )
        self._earlier_result = None if compare is None else _read_result(compare)
        self._earlier = _violations_by_id(self._earlier_result or FuzzResult(ok=True))

    def accepts(self, violation: Violation) -> bool:
        """Return whether a violation leaves the search passing. One that a single fault now causes
        at more lines than before may have a new cause.
        """
        earlier = self._earlier.get(violation.id)
        has_spread = earlier is not None and len(violation.calls) > len(earlier.calls)
        return violation.id in self._accepted and not has_spread

    def judge(self, result: FuzzResult, why_incomplete: str | None) -> tuple[FuzzResult, int]:
        """Complete a result that has all violations, and return it with its exit code."""
        found = result.violations
        ids = {violation.id for violation in found}
        if self._earlier_result is not None:
            counts = {name: violation.schedules for name, violation in self._earlier.items()}
            found = [replace(new, earlier_schedules=counts.get(new.id, 0)) for new in found]
            result.no_longer_found = [old for old in self._earlier.values() if old.id not in ids]
        earlier = self._earlier_result
        if earlier is not None and (_scope(earlier) != _scope(result) or why_incomplete):
            text = (
                "This search is incomplete, or has other options than the earlier one. A violation "
                "that it has not found may still be there."
            )
            result.warnings.append(RunWarning(code="not-comparable", text=text))
        result.accepted = list(filter(self.accepts, found))
        result.violations = [violation for violation in found if not self.accepts(violation)]
        result.violated = sum(violation.schedules or 0 for violation in result.violations)
        for name in sorted(self._accepted - ids):
            text = f"The accepted violation {name} was not found."
            result.warnings.append(RunWarning(code="not-found", text=text))
        for name in sorted(self._accepted & {violation.id for violation in result.violations}):
            text = f"{name} was not accepted, since faults at more lines than before now cause it."
            result.warnings.append(RunWarning(code="not-accepted", text=text))
        if result.accepted:
            result.not_checked.append("A new bug that fails like an accepted one is accepted too.")
        if result.violations:
            tried = pluralize(result.schedules or 0, "schedule")
            what = f"{result.violated:,} of {tried} of faults failed"
            result.error = RunError(code=ErrorCode.INVARIANT_VIOLATED, what=what)
            return result, WRONG
        if why_incomplete is not None:
            other = "other " if result.accepted else ""
            what = f"no {other}violation was found, but the search is incomplete"
            result.error = RunError(code=ErrorCode.UNDECIDED, what=what, cause=why_incomplete)
            return result, UNDECIDED
        return replace(result, ok=True), OK


def _scope(result: FuzzResult) -> object:
    """Return the options that decide what a search can find."""
    search = result.search or result.script_search
    assert search is not None
    return replace(search.spec, accept=(), compare=None, budget_s=0.0)


def _read_result(file: str) -> FuzzResult:
    expected = "expected the --json output of a search with --program or --script"
    option = f"--compare {quoted(file)}"
    content = parse_json(read_text(file, option), f"{option}: {expected}")
    try:
        earlier = msgspec.convert(content, FuzzResult, str_keys=True)
    except msgspec.ValidationError as error:
        raise UsageError(f"{option}: {expected} ({error})") from None
    if earlier.search is None and earlier.script_search is None:
        raise UsageError(f"{option}: {expected}, but this has searched nothing")
    return earlier


def _violations_by_id(earlier: FuzzResult) -> dict[str | None, Violation]:
    violations = {}
    for violation in (*earlier.violations, *earlier.accepted):
        if violation.id is None and violation.error is not None:  # releases up to 0.5.0 had none
            violation = replace(violation, id=identify(violation.error))
        violations[violation.id] = violation
    return violations
