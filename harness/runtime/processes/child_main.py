"""What the processes of a controller have in common, whatever their role."""

from collections.abc import Awaitable, Callable

from emucoll.harness.results.work import Work
from emucoll.harness.runtime.processes.event_loop import run_loop
from emucoll.harness.runtime.processes.file_protection import join_shared_layer, protect_files
from emucoll.harness.runtime.processes.usage import cpu_s, peak_rss_bytes
from emucoll.harness.runtime.rpc.client import RpcClient
from emucoll.harness.runtime.rpc.messages import Stop
from emucoll.net.counters import Counters


def run_process[SetupT](
    endpoint: str,
    name: str,
    setup_type: type[SetupT],
    work: Callable[[RpcClient, SetupT], Awaitable[None]],
    *,
    is_server: bool,
) -> None:
    """Connect the process `name` to the controller at `endpoint`, receive its setup, and run `work`
    with it until the controller stops the process.
    """

    async def connect_and_work(loop_name: str) -> None:
        rpc = RpcClient(endpoint, name, loop_name)
        setup = await rpc.receive()
        if isinstance(setup, setup_type):
            await work(rpc, setup)
        else:  # the run was interrupted before the setup
            assert isinstance(setup, Stop)
        await rpc.close()

    protect_files()
    join_shared_layer()
    run_loop(connect_and_work, is_server=is_server)


def measure_work(counters: Counters | None, cpu_before_s: float, **other: int | None) -> Work:
    """Return this process's network traffic, its CPU time since `cpu_before_s`, and its peak
    memory. `counters` is None if the traffic is unknown. `other` has further fields of `Work`.
    """
    return Work(
        messages=None if counters is None else counters.messages,
        bytes=None if counters is None else counters.bytes_sent,
        syscalls=None if counters is None else counters.syscalls,
        cpu_s=cpu_s() - cpu_before_s,
        peak_rss_bytes=peak_rss_bytes(),
        **other,
    )
