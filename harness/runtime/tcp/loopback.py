"""Carries out a spec over real TCP on this machine: preflight, controller, result or diagnosis,
storage.
"""

from collections.abc import Callable

from emucoll.harness.report.progress import Progress
from emucoll.harness.results.saving import lock_directory
from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.failure.accept_queues import add_full_queues, find_full_queue
from emucoll.harness.runtime.processes.supervisor import run_controller
from emucoll.harness.runtime.tcp.layout import lay_out_and_validate, place_ranks
from emucoll.harness.runtime.tcp.run import TcpRun
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec
from emucoll.machine import listen_overflows, read_machine


def run(
    spec: Spec, progress: Progress, on_pids: Callable[[dict[str, int]], None] = lambda _: None
) -> RunResult:
    """Run the spec and return its result. `on_pids` receives the process ids by name before any
    rank starts.

    Raises UsageError (PreflightRefused among them) if the run is impossible; every other failure is
    described in the result.
    """
    machine, resolved = read_machine(), resolve(spec)
    layout = lay_out_and_validate(resolved, machine)
    with lock_directory(spec.out):
        tcp_run = TcpRun(resolved, progress, on_pids)
        tcp_run.warnings += [limit.as_warning() for limit in layout.warnings]
        tcp_run.warn_of_deadline(layout)
        tcp_run.time_local_work_if_costly()
        # If the kernel's count of overflows rises during the run, an accept queue was full.
        overflows_before = listen_overflows()
        run_controller(lambda: tcp_run.run_ranks(place_ranks(layout), machine))
        full_queues = find_full_queue(layout.warnings, overflows_before, listen_overflows())
        return tcp_run.finish(lambda result: add_full_queues(result, full_queues))
