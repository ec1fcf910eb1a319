"""The course of every process that the controller has started, whatever its role."""

from collections.abc import Awaitable, Callable
from typing import TypeVar

from emucoll.harness.runtime.processes.event_loop import run_loop
from emucoll.harness.runtime.rpc.client import Link
from emucoll.harness.runtime.rpc.messages import Stop

SetupT = TypeVar("SetupT")


def run_process(
    controller: str,
    process: str,
    setup_type: type[SetupT],
    work: Callable[[Link, SetupT], Awaitable[None]],
    *,
    is_server: bool,
) -> None:
    """Connect to the controller, receive the setup, and run `work` with it until the controller
    stops the process.
    """

    async def serve_setup(loop_name: str) -> None:
        link = Link(controller, process, loop_name)
        setup = await link.receive()
        if isinstance(setup, setup_type):
            await work(link, setup)
        else:  # the run was interrupted before the setup
            assert isinstance(setup, Stop)
        await link.close()

    run_loop(serve_setup, is_server=is_server)
