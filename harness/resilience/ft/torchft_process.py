"""Run a real torchft lighthouse or manager in a process of its own, `python -m
emucoll.harness.resilience.ft.torchft_process`.

The process ends with the `with` block in which it was started.
"""

import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from emucoll.errors import EmucollError, HarnessError, UsageError
from emucoll.harness.runtime.external.torchft import Lighthouse, Manager, Release, Torchft
from emucoll.harness.runtime.processes.helper import Helper, init_helper, send_to_parent
from emucoll.wire.address import Address

_START_TIMEOUT_S = 30.0
"""The seconds in which Python must start, load the extension, and let a manager find its
lighthouse.
"""


class TorchftProcess(NamedTuple):
    """A process in which a torchft server listens."""

    address: Address
    release: Release
    process: Helper


@contextmanager
def run_torchft_server(
    path: str, server: Lighthouse | Manager, log_level: str | None = None
) -> Iterator[TorchftProcess]:
    """Start a server of the torchft at `path` (see `Torchft`), and end it with the block.

    The server's log is that of its process. It holds warnings, unless RUST_LOG or `log_level` set
    another level; `info` has every decision and call.

    Raises UsageError if `path` has no torchft that emucoll knows, HarnessError if the server does
    not start.
    """
    with Helper(__name__) as process:  # runs this module's `_main`, which reads the next line
        process.send([path, log_level, type(server).__name__, server])
        reply = process.receive(_START_TIMEOUT_S)
        if "unusable" in reply:
            raise UsageError(reply["unusable"])
        if "failed" in reply:
            raise HarnessError(reply["failed"])
        yield TorchftProcess(Address(*reply["address"]), Release(*reply["release"]), process)


def _main() -> None:
    """Start the server that the first line of stdin describes, and run it until stdin closes."""
    init_helper()
    # `settings` has the fields of a named tuple, Lighthouse or Manager, as a list.
    path, log_level, server_type, settings = json.loads(sys.stdin.readline())
    # torchft's servers are written in Rust, and take their log level from the environment.
    if log_level is None:
        os.environ.setdefault("RUST_LOG", "warn")
    else:
        os.environ["RUST_LOG"] = log_level
    server: Lighthouse | Manager
    if server_type == Lighthouse.__name__:
        server = Lighthouse(*settings)
    else:
        server = Manager(*settings)
        server = server._replace(lighthouse=Address(*server.lighthouse))  # JSON made it a list
    try:
        torchft = Torchft(path)
        running = torchft.start(server)
    except UsageError as error:
        send_to_parent({"unusable": str(error)})
    except EmucollError as error:
        send_to_parent({"failed": str(error)})
    else:
        send_to_parent({"address": running.address, "release": torchft.release})
        sys.stdin.read()  # blocks until the parent closes it
        running.close()


if __name__ == "__main__":
    _main()
