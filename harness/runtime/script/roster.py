"""The real ranks of a run: which ones start, what they wait for, and whether more can be added."""

import time
from collections.abc import Callable, Iterable
from contextlib import suppress

from emucoll.harness.runtime.script.messages import Elapsed, Fork, Reply, Request, Stack
from emucoll.harness.runtime.script.processes import ForkServer
from emucoll.harness.runtime.script.recording import RankRecording, Recording
from emucoll.harness.spec.run import Spec
from emucoll.hosts import HostMap

MAX_CHOSEN_RANKS = 24
_FEWEST_CORES = 0.5
_GOLDEN_SECTION = 0.618


def first_ranks(spec: Spec) -> dict[int, str]:
    """Return the ranks that a run starts with, each with the reason."""
    if spec.real == "all":
        return dict.fromkeys(range(spec.nranks), "--real all")
    if spec.real_ranks:
        return dict.fromkeys(spec.real_ranks, "--real-ranks")
    # Such a rank is neither the first nor the last along any likely axis.
    typical = min(int(spec.nranks * _GOLDEN_SECTION) // 8 * 8 + 5, spec.nranks - 1)
    # The first and the last rank are also at both ends of every axis of a mesh.
    ranks = {0: "the first rank"}
    ranks.setdefault(spec.nranks - 1, "the last rank")
    ranks.setdefault(typical, "a typical rank")
    return ranks


def host_mates(hosts: HostMap, ranks: Iterable[int]) -> list[int]:
    """Return all ranks on the hosts of these ranks, beginning with the first of each host."""
    groups = [hosts.beside(rank) for rank in ranks]
    leaders = [group[0] for group in groups]
    return list(dict.fromkeys([*leaders, *(rank for group in groups for rank in group)]))


class Roster:
    """Knows for each real rank the requests that it awaits a reply to."""

    def __init__(
        self,
        spec: Spec,
        server: ForkServer,
        recording: Recording,
        memory_limit: int,
        on_start: Callable[[int], None],
    ) -> None:
        self.recording, self.memory_limit = recording, memory_limit
        self.waiting: dict[int, dict[int, Request]] = {}
        self.latest_stacks: dict[int, Stack] = {}
        """The place of each rank's latest request."""
        self.can_grow = not (spec.real or spec.real_ranks)
        """False once a new rank could no longer be given all earlier answers."""
        self._began_at = time.monotonic()
        self.ends_at = self._began_at + spec.deadline_s
        self.hosts = spec.host_map
        self.before_reply: Callable[[], None] = lambda: None
        self._server, self._on_start = server, on_start
        self._imports: dict[int, tuple[str, ...]] = {}
        self._command = server.job.command
        self._has_replied = False
        self._elapsed: dict[int, Elapsed] = {}

    def start(self, rank: int, why: str) -> None:
        """Start a rank. It runs the script from its beginning."""
        self._server.fork(Fork(rank, self._common_imports(), is_late=self._has_replied))
        self.recording.ranks[rank], self.waiting[rank] = RankRecording(why, self._has_replied), {}
        self._on_start(rank)

    def _common_imports(self) -> tuple[str, ...]:
        """Return the modules that all ranks so far can share. If a script configures an import on
        some ranks only, a new rank may be one of those.
        """
        if not self._imports:
            return self._server.import_cache.shared_modules(self._command)
        first, *others = self._imports.values()
        return tuple(name for name in first if all(name in names for names in others))

    def keep_common_imports(self) -> None:
        """Let the first ranks of the next run share what all ranks of this one have imported."""
        self._server.import_cache.keep_shared_modules(self._command, self._common_imports())

    def add(self, wanted: Iterable[int], why: str) -> bool:
        """Start as many of these ranks as the memory and the deadline allow. Return whether any."""
        ranks = [rank for rank in dict.fromkeys(wanted) if rank not in self.recording.ranks]
        if not (self.can_grow and ranks):
            return False
        processes = self._server.ranks.values()
        # Rank 0 often gathers what no other rank does, so it says little about a further one.
        typical = [process for rank, process in self._server.ranks.items() if rank] or processes
        largest_bytes = max(process.peak_rss_bytes for process in typical)
        free_bytes = self.memory_limit - sum(process.rss_bytes for process in processes)
        # On a busy machine, the ranks get less than its cores.
        cores = sum(process.cpu_s for process in processes) / (time.monotonic() - self._began_at)
        catch_up_s = max(process.cpu_s for process in typical) / max(cores, _FEWEST_CORES)
        # Half of what is left is kept for the rest of the script.
        room = min(
            MAX_CHOSEN_RANKS - len(self.recording.ranks),
            free_bytes // 2 // max(1, largest_bytes),
            int((self.ends_at - time.monotonic()) / 2 / max(catch_up_s, 0.01)),
        )
        for rank in ranks[: max(0, room)]:
            self.start(rank, why)
        return room > 0

    def receive(self, rank: int, request: Request) -> None:
        """Note a request, and the time that has passed before it."""
        self._imports[rank] = request.shared_imports
        self.latest_stacks[rank] = request.stack
        self.recording.ranks[rank].read_trust = request.read_trust
        self.advance(rank, request.elapsed)
        if request.awaits_reply:
            self.waiting[rank][request.serial] = request

    def advance(self, rank: int, elapsed: Elapsed) -> None:
        """Add the rank's newest time to its path."""
        self.recording.ranks[rank].path += elapsed - self._elapsed.get(rank, Elapsed())
        self._elapsed[rank] = elapsed

    def path(self, rank: int) -> Elapsed:
        """Return the time on the longest path to the rank's latest request."""
        return self.recording.ranks[rank].path

    def reply(self, rank: int, reply: Reply, path: Elapsed | None = None) -> None:
        """Answer a request, if the rank awaits that. `path` is the path of its cause."""
        record = self.recording.ranks[rank]
        record.path = max(record.path, path or record.path)
        if self.waiting[rank].pop(reply.serial, None) is not None:
            self.before_reply()
            self._has_replied = True
            process = self._server.ranks[rank]
            process.wake()
            with suppress(ConnectionError):  # its death is noticed elsewhere
                process.link.send(reply)

    @property
    def running(self) -> list[int]:
        """The ranks that have not finished."""
        return [rank for rank, record in self.recording.ranks.items() if record.finished is None]

    def is_stopped(self, rank: int) -> bool:
        """Return whether `--until` has stopped a real rank."""
        finished = self.recording.ranks[rank].finished
        return finished is not None and finished.stopped_at is not None

    def is_blocked(self, rank: int) -> bool:
        """Return whether the rank's main thread awaits a reply."""
        return any(request.blocks_main_thread for request in self.waiting[rank].values())

    def is_idle(self, rank: int) -> bool:
        """Return whether the rank has hardly used the CPU since its last reply, for a while."""
        return self._server.ranks[rank].is_idle

    def is_settled(self) -> bool:
        """Return whether waiting would bring no further contributions."""
        return all(self.is_blocked(rank) or self.is_idle(rank) for rank in self.running)
