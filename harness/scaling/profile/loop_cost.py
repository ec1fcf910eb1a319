"""Times the local loops of the user's own plans on this machine. No cluster's file knows what their
iterations cost, and one loop's iteration may take ten times as long as another's.
"""

from emucoll.harness.runtime.tcp.local_work import time_one_rank
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.harness.spec.profiles.clusters import KNOWN_LOOPS, LOOPS_PREFIX
from emucoll.harness.spec.profiles.loader import Value
from emucoll.harness.spec.resolved import resolve

_SOURCE_NOTE = "an iteration, timed here on one rank: no cluster's file knows this loop"


def time_user_loops(spec: ProfileSpec) -> dict[str, Value]:
    """Return the seconds per iteration of each of the user's own loops, as values of a cluster's
    file.

    The loops are timed on one rank at the largest size. Raises the errors of `time_one_rank`.
    """
    resolved = resolve(spec.real_run_spec(max(spec.n)))
    extent = resolved.extent
    own = {
        each.phase: (each.work.name, each.work.iterations(extent) * each.work.calls(extent))
        for each in resolved.local_work
        if each.work.name not in KNOWN_LOOPS
    }
    if not any(count for _, count in own.values()):
        return {}
    took_s = time_one_rank(resolved.spec)
    each_s = {name: took_s[phase] / count for phase, (name, count) in own.items() if count}
    return {
        f"{LOOPS_PREFIX}{name}": Value(s, s, s, _SOURCE_NOTE, _SOURCE_NOTE)
        for name, s in each_s.items()
    }
