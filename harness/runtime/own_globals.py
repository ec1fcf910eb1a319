"""Repeats the failure of a program whose ranks have changed globals that they share.

On a cluster each rank is a process with globals of its own. Giving them copies costs time and
memory, so emucoll does that only before it would blame the program.
"""

from msgspec.structs import replace

from emucoll.harness.results.schema import RunError
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec, is_endpoint


def with_own_globals(spec: Spec, error: RunError | None) -> Spec | None:
    """Return the run that would show whether a failure is the program's. Return None if that is
    known already, or if no such run can be made.
    """
    if error is None or not error.shared_globals or spec.unshared_globals:
        return None
    # An invariant may read the globals, and would find them unchanged.
    if spec.inject or spec.invariant is not None:
        return None
    # Neither a store that was started by somebody else, nor attached hosts, can start again.
    if is_endpoint(spec.store) or (spec.launch is not None and spec.launch.kind == "attach"):
        return None
    program = resolve(spec).program
    if program is None or not program.modules.copyable:
        return None
    return replace(spec, unshared_globals=tuple(error.shared_globals))
