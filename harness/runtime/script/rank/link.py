"""A rank's identity, and its connection to the coordinator."""

import itertools
import os
import socket
import threading
from collections import Counter
from collections.abc import Callable
from typing import NoReturn

from emucoll.harness.runtime.script.channel import Channel
from emucoll.harness.runtime.script.messages import (
    Elapsed,
    Failed,
    JobSettings,
    Message,
    Reply,
    Request,
    Stack,
    Trust,
)
from emucoll.harness.runtime.script.rank.frames import current_stack
from emucoll.harness.runtime.script.rank.meter import METER
from emucoll.harness.runtime.script.rank.shared_imports import SHARED_IMPORTS

OWN_RANKS = (
    "The script starts processes that communicate. Give --script the code that each of them runs, "
    "as you would give it to torchrun."
)
exit_process = os._exit


class Link:
    """The one instance, `LINK`, is connected in each rank after the fork. Any thread may use it."""

    job: JobSettings
    rank: int
    stop: Callable[[Stack], NoReturn]
    """Ends the rank as `--until` does."""
    before_request: Callable[[Request], None]
    after_reply: Callable[[Request, Reply], None]
    _connection: Channel

    def __init__(self) -> None:
        self.trust = Trust.EXACT
        """That of the least reliable answer that has reached the script's Python code."""
        self.overflow: Stack | None = None
        """The first reduction whose result has not fitted into its type."""
        self.placeholder_read: Stack | None = None
        self.requests: Counter[Stack] = Counter()
        self.paused = Elapsed()
        """The script's sleeps, and its waits for child processes."""
        self._pid: int | None = None
        self._serials = itertools.count()
        self._sending = threading.Lock()
        self._arrival = threading.Condition()
        self._replies: dict[int, Reply] = {}
        self._has_reader = False

    def connect(self, rank: int, descriptor: int) -> None:
        """Make this process the given rank."""
        self.rank, self._pid = rank, os.getpid()
        self._connection = Channel(socket.socket(fileno=descriptor))

    @property
    def is_rank(self) -> bool:
        """False before the fork, and in processes that the script has forked."""
        return self._pid == os.getpid()

    @property
    def elapsed(self) -> Elapsed:
        """The script's own time so far."""
        return Elapsed(cpu_s=METER.cpu_s) + self.paused

    def has_read(self, trust: Trust) -> None:
        """Note that a value has left the tensors, in which its trust could be followed."""
        if trust <= self.trust:
            return
        if trust == Trust.PLACEHOLDER:
            trust, self.placeholder_read = Trust.GUESSED, self.placeholder_read or current_stack()
        self.trust = max(self.trust, trust)

    def send(self, message: Message) -> None:
        """Send a message that has no reply."""
        if not self.is_rank:
            stack = current_stack()
            self._connection.send(
                Failed(
                    blame="emulation", what=OWN_RANKS, stack=stack, traceback=[], trust=self.trust
                )
            )
            exit_process(1)
        with self._sending:
            self._connection.send(message)

    def ask(self, request: Request) -> Reply:
        """Send a request, and return its reply if it awaits one."""
        request.serial, request.elapsed = next(self._serials), self.elapsed
        request.trust, request.read_trust = max(request.trust, self.trust), self.trust
        request.blocks_main_thread = threading.current_thread() is threading.main_thread()
        request.shared_imports = SHARED_IMPORTS.names
        self.before_request(request)
        self.requests[request.stack] += 1
        self.send(request)  # type: ignore[arg-type]
        reply = self._receive(request.serial) if request.awaits_reply else Reply(request.serial)
        self.after_reply(request, reply)
        if reply.should_stop:
            self.stop(request.stack)
        return reply

    def _receive(self, serial: int) -> Reply:
        """One waiting thread at a time reads, and hands the others their replies."""
        with self._arrival:
            while serial not in self._replies:
                if self._has_reader:
                    self._arrival.wait()
                    continue
                self._has_reader = True
                self._arrival.release()
                try:
                    reply: Reply = self._connection.recv()
                    self._replies[reply.serial] = reply
                except EOFError, ConnectionError:  # the run is over
                    exit_process(1)
                finally:
                    self._arrival.acquire()
                    self._has_reader = False
                    self._arrival.notify_all()
            return self._replies.pop(serial)


LINK = Link()
