"""Protection against mistakes in a user's policy: an exception, an exit, a wrong kind of result, or
a call that never returns becomes a PolicyError that names the file and the line.
"""

import inspect
import sys
import traceback
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, redirect_stdout

from emucoll.errors import EmucollError
from emucoll.faulttolerance.views import Limits, Member, Policy, Situation, View
from emucoll.loading import find_policy, is_path
from emucoll.watchdog import Stuck, interrupt_when_stuck

DECISION_LIMIT_S = 5.0
"""Seconds of real time that a policy may take for one decision."""


class PolicyError(EmucollError):
    """A user's policy gave neither a view nor a reason to wait."""


class PolicyHung(PolicyError):
    """A user's policy did not return within DECISION_LIMIT_S."""


class _GuardedPolicy:
    """Wraps a user's policy, and turns its mistakes into PolicyError."""

    def __init__(self, policy: Policy, name: str) -> None:
        self._policy = policy
        self._name = name
        self._calls = 0
        self._running_call: int | None = None
        """The number of the call that is under way."""

    def __call__(self, situation: Situation, limits: Limits) -> View | str:
        """Ask the user's policy for the next view, and check its decision. Raises PolicyError."""
        self._calls += 1
        try:
            with redirect_stdout(sys.stderr):  # stdout is for results
                self._running_call = self._calls  # the watchdog thread times the call by this
                try:
                    decision = self._policy(situation, limits)
                finally:
                    self._running_call = None
        except Stuck as error:  # raised inside the policy by the watchdog's signal
            raise PolicyHung(
                f"policy {self._name} did not return within {DECISION_LIMIT_S:g} s. It was stuck"
                f"{self._error_location(error)}"
            ) from None
        except (Exception, SystemExit) as error:
            raise PolicyError(
                f"policy {self._name} raised {error!r}{self._error_location(error)}"
            ) from error
        if mistake := _describe_invalid_decision(decision):
            raise PolicyError(
                f"policy {self._name}{self._definition_location()} returned {mistake}"
            )
        return decision

    def _error_location(self, error: BaseException) -> str:
        """Return ` at FILE:LINE`: the innermost line that ran in the policy's own file, or the
        policy's definition if the error came before any did.
        """
        frames = traceback.extract_tb(error.__traceback__)[1:]  # without this module's call
        # The first frame is the policy itself. Frames of other files are libraries that it called.
        policy_frames = [frame for frame in frames if frame.filename == frames[0].filename]
        return (
            f" at {policy_frames[-1].filename}:{policy_frames[-1].lineno}"
            if policy_frames
            else self._definition_location()
        )

    def _definition_location(self) -> str:
        """Return ` at FILE:LINE` for the policy's definition; empty if it has no source."""
        # A policy is a function, or an object with `__call__`.
        functions = self._policy, type(self._policy).__call__
        code = next((call.__code__ for call in functions if hasattr(call, "__code__")), None)
        return "" if code is None else f" at {code.co_filename}:{code.co_firstlineno}"

    def watch(self) -> AbstractContextManager[None]:
        """Return a context in which a call that lasts too long is ended."""
        return interrupt_when_stuck(
            lambda: self._running_call,
            DECISION_LIMIT_S,
            lambda: None if self._running_call is None else Stuck(),
        )


def _describe_invalid_decision(decision: object) -> str:
    """Describe what is wrong with a policy's result; empty if nothing is. A policy returns a View,
    or a text with the reason why there is none yet. Quoted values are cut to 80 characters.
    """
    if isinstance(decision, str):
        return ""
    if inspect.iscoroutine(decision):
        decision.close()  # or Python warns that it was never awaited
        return "a coroutine. Define it with `def`, not `async def`"
    if not isinstance(decision, View):
        return f"{decision!r:.80}: expected a View, or a string that says why there is none yet"
    if not isinstance(decision.epoch, int) or decision.epoch < 0:
        return f"a view with the epoch {decision.epoch!r:.80}: expected an integer of at least 0"
    members = decision.members
    is_sequence = isinstance(members, tuple | list)
    if not is_sequence or not all(isinstance(member, Member) for member in members):
        return f"a view with the members {members!r:.80}: expected a tuple of the requests' members"
    return ""


@contextmanager
def guarded_policy(name: str) -> Iterator[Policy]:
    """Yield the policy of this name. A user's policy is wrapped, so that its mistakes raise
    PolicyError. A call that hangs is ended by a signal, which works in the main thread only.
    """
    if not is_path(name):  # a built-in policy; a user's is named `module:name`
        yield find_policy(name)
        return
    guard = _GuardedPolicy(find_policy(name), name)
    with guard.watch():
        yield guard
