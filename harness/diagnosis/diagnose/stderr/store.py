"""Reads the timeouts at PyTorch's store that need arithmetic: barriers that count who has arrived,
and waits for an ncclUniqueId. The table of signatures has the others.
"""

import re

from emucoll.harness.diagnosis.diagnose.events import Event, EventKind, Headcount
from emucoll.harness.diagnosis.diagnose.evidence import Evidence
from emucoll.harness.diagnosis.diagnose.stderr.file_events import FileEvents
from emucoll.harness.diagnosis.diagnose.stderr.messages import Message, Writer

_CLIENTS = re.compile(
    r"waiting for clients\. (?P<arrived>\d{1,7})/(?P<size>\d{1,7}) clients joined"
)
_BARRIER = re.compile(
    r"store based barrier (?:(?P<timeout>on)|to initialize process group for (?:\S+ seconds for )?)"
    r" ?rank:? (?P<rank>\d{1,7}), (?:for )?key: (?P<key>\S{1,200}) "
    r"\(world_size=(?P<size>\d{1,7}), (?:num_workers_joined|worker_count)=(?P<arrived>\d{1,7})"
)
_BARRIER_PASSED = re.compile(r"Rank (?P<rank>\d{1,7}): Completed store-based barrier")
_UNIQUE_ID = re.compile(
    r"(?:\[(?P<group_rank>\d{1,7})\] is setting up NCCL communicator and )?retr(?:ie|ei)ving "
    r"ncclUniqueId from \[(?P<owner>\d{1,7})\]"
    r"(?:.{0,60} by key '(?P<root>\d{1,7}):(?P<peer>\d{1,7})')?"
)
_STORE_IS_GONE = re.compile(r"reset by peer|Broken pipe|got 0 bytes")


class StoreReader:
    """Reads the store's messages in one file."""

    def __init__(self, events: FileEvents, evidence: Evidence) -> None:
        self._events, self._evidence = events, evidence
        self._in_barrier: dict[int, tuple[Writer, Event]] = {}
        """The ranks that have logged that they still wait in a barrier, and nothing since."""

    def read(self, message: Message) -> bool:
        """Record the wait that a message reports, and return whether it does."""
        writer, text = message.writer, message.text
        if "based barrier" in text:
            return self._read_barrier(message)
        if "clients joined" in text and (counts := _CLIENTS.search(text)):
            event = self._counted_wait(message, "the start of the TCPStore", counts)
        elif "ncclUniqueId" in text and (wait_for_id := _UNIQUE_ID.search(text)):
            kind = EventKind.LOST_PEER if _STORE_IS_GONE.search(text) else EventKind.TIMED_OUT
            event = message.event(kind, "the exchange of an ncclUniqueId")
            event.missing = _owner_of_id(wait_for_id, writer.rank)
            if not event.missing:
                owner = wait_for_id["owner"]
                event.what += f" from rank {owner} of a process group (not a global rank)"
        else:
            return False
        self._events.add(writer, event)
        return True

    def finish(self) -> None:
        """Record the ranks whose log ends while they wait in a barrier."""
        for writer, event in self._in_barrier.values():
            self._events.add(writer, event)

    def _read_barrier(self, message: Message) -> bool:
        if passed := _BARRIER_PASSED.search(message.text):
            self._in_barrier.pop(int(passed["rank"]), None)
        elif barrier := _BARRIER.search(message.text):
            writer = message.writer._replace(rank=(rank := int(barrier["rank"])))
            event = self._counted_wait(message, f"store barrier {barrier['key']}", barrier)
            event.is_confirmed = barrier["timeout"] is not None
            self._in_barrier[rank] = writer, event
            if event.is_confirmed:
                self._events.add(*self._in_barrier.pop(rank))
        return bool(passed or barrier)

    def _counted_wait(self, message: Message, wait: str, counts: re.Match[str]) -> Event:
        event = message.event(EventKind.TIMED_OUT, wait)
        event.headcount = Headcount(int(counts["arrived"]), int(counts["size"]))
        self._evidence.note_size(event.headcount.expected)
        return event


def _owner_of_id(wait: re.Match[str], rank: int | None) -> tuple[int, ...]:
    """Return the global rank whose ncclUniqueId the global `rank` waits for, if that is known."""
    if rank is not None and wait["root"]:
        # A send or receive has a communicator of two ranks, whose key is `root:peer`. These count
        # as global ranks only if the peer is the global rank that wrote the line.
        return (int(wait["root"]),) if rank == int(wait["peer"]) else ()
    # The line has both ranks of its writer, which shows whether the group is numbered like the job.
    is_renumbered = rank is not None and wait["group_rank"] and rank != int(wait["group_rank"])
    return () if is_renumbered else (int(wait["owner"]),)
