"""Records each rank's calls, and when the ranks would meet in them on the cluster."""

from collections import defaultdict

from emucoll.harness.runtime.script.messages import CONNECT_OP, MESSAGE_OPS, CollectiveCall, Elapsed
from emucoll.harness.runtime.script.recording import Event, Meeting, Recording, Verdict


class Arrivals:
    """Adds the events to a recording."""

    def __init__(self, recording: Recording) -> None:
        self._recording = recording
        self._previous_call_at: dict[int, float] = defaultdict(float)
        self._delays: dict[int, Elapsed] = defaultdict(Elapsed)
        """How long the others would have waited for a rank that has started after they went on."""

    def record(self, rank: int, call: CollectiveCall) -> None:
        """Add a call to its event, which a collective of objects shares among several calls."""
        record, now_s = self._recording.ranks[rank], call.elapsed.total_s
        event = Event(call.label, call.stack, call.group, call.backend, 0, peer=call.peer)
        if call.op == CONNECT_OP:
            record.connections.append(event)
        elif not call.is_repeated:
            event.busy_s = now_s - self._previous_call_at[rank]
            event = record.events.setdefault(call.event, event)
            event.nbytes = max(event.nbytes, call.nbytes)
            event.connects_peers |= call.connects_peers
        self._previous_call_at[rank] = now_s

    def meet(
        self, rank: int, call: CollectiveCall, meeting: Meeting, verdict: Verdict, is_answered: bool
    ) -> None:
        """Note that a rank has come to an operation, whose verdict may not be known yet."""
        record = self._recording.ranks[rank]
        arrival = record.path - self._delays[rank]
        meeting.creates_communicator |= call.creates_communicator
        if not call.is_repeated:
            event = record.connections[-1] if call.op == CONNECT_OP else record.events[call.event]
            event.verdicts.append(verdict)
            event.meetings.append(meeting)
            if meeting.last < arrival:
                if is_answered and call.op not in MESSAGE_OPS:
                    self._delays[rank] += arrival - meeting.last
                meeting.last, meeting.last_rank = arrival, rank
        is_waiting = call.op not in MESSAGE_OPS or (call.awaits_reply and not call.is_poll)
        if is_waiting and (meeting.first is None or arrival < meeting.first):
            meeting.first, meeting.timeout_s = arrival, call.timeout_s
