"""Calculate which share of a plan's AllGathers is done, from the bytes that ranks have sent."""

from collections.abc import Iterable

from emucoll.collectives import AnyAllGather
from emucoll.collectives.schedule import Traffic
from emucoll.harness.runtime.preflight.resource_usage import Costs


def gathered_share(sent_bytes: float, gathers: Iterable[tuple[AnyAllGather, Traffic]]) -> float:
    """Return the share of the work that is done, from 0 to 1, once a rank has sent `sent_bytes` in
    the AllGathers. These run one after the other; each comes with all that one rank sends in it.

    The share is one of time, not of bytes. In lockstep a message costs far more than its bytes do:
    an AllGather of 120-byte records takes about as long as one of 2,288 bytes.
    """
    costs, done_s, total_s = Costs(), 0.0, 0.0
    for schedule, traffic in gathers:
        work_s = traffic.sent_bytes / costs.bytes_per_s_per_core
        if schedule.flow == "lockstep":
            work_s += traffic.messages / costs.lockstep_messages_per_s_per_core
        total_s += work_s
        if traffic.sent_bytes:
            done_s += work_s * min(1.0, max(0.0, sent_bytes / traffic.sent_bytes))
        sent_bytes -= traffic.sent_bytes  # the rest was sent in the later AllGathers
    return done_s / total_s if total_s else 1.0
