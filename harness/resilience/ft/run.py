"""Run a fault-tolerant job: from its spec to its result."""

from collections.abc import Iterator
from contextlib import contextmanager

from msgspec.structs import replace

from emucoll.harness.exit_codes import OK, USAGE
from emucoll.harness.report.progress import Progress
from emucoll.harness.resilience.ft.errors import warning_before_start
from emucoll.harness.resilience.ft.result import build_result
from emucoll.harness.resilience.ft.schema import FtResult
from emucoll.harness.resilience.ft.spec import FtSpec, check, lighthouse_path, min_view_size
from emucoll.harness.resilience.ft.tracker import History
from emucoll.harness.results.codec import to_json
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.file_names import RESULT_FILE
from emucoll.harness.results.saving import lock_directory, try_save
from emucoll.harness.results.schema import Document
from emucoll.harness.results.storage import prepare_directory, save_file
from emucoll.harness.runtime.processes.event_loop import LOOP
from emucoll.harness.runtime.processes.supervisor import run_controller
from emucoll.harness.spec.profiles.clusters import find_cluster


def run_job(spec: FtSpec, progress: Progress) -> tuple[FtResult, int]:
    """Run the job and save its result if `spec.out` is set. Return the result and the exit code.
    Raises UsageError.
    """
    check(spec)
    with reserve_folder(spec.out):
        environment = read_environment(LOOP if spec.world == "loopback" else "virtual")
        # With --plan, project how long a restarted replica takes to initialize.
        spec = with_init_time(spec)
        # Warn ahead of a job in real time that would repeat one step until its deadline.
        if spec.world == "loopback" and (warning := warning_before_start(spec)):
            progress.note(f"Warning: {warning}")
        result, exit_code = build_result(spec, _train(spec, progress), environment)
        if not save_result(result, spec.out) and exit_code == OK:
            exit_code = USAGE  # the job went well, but its --out could not be written
    return result, exit_code


@contextmanager
def reserve_folder(out: str | None) -> Iterator[None]:
    """Lock the output folder, if there is one, and remove earlier results. Raises UsageError."""
    with lock_directory(out):
        if out is not None:
            prepare_directory(out)
        yield


def save_result(result: Document, out: str | None) -> bool:
    """Save the result in the output folder, if there is one. Return False if that failed, in which
    case the result gets a warning.
    """
    file = f"{out}/{RESULT_FILE}"
    return out is None or try_save(result, lambda: save_file(to_json(result), file))


def with_init_time(spec: FtSpec) -> FtSpec:
    """Return the job with `init_s` set to the seconds that its plan takes to initialize a replica;
    a job without a plan stays as it is. Raises UsageError, and Undecided where the model of the
    plan was never checked.
    """
    if spec.plan is None:
        return spec
    # Imported here since it loads scipy and the simulation, which takes long.
    from emucoll.harness.scaling.project.projection import project_init_s
    from emucoll.harness.scaling.project.spec import ProjectSpec

    replica = ProjectSpec(plan=(spec.plan,), n=(spec.ranks_per_replica,), cluster=spec.cluster)
    return replace(spec, init_s=project_init_s(replica))


def _train(spec: FtSpec, progress: Progress) -> History:
    """Run the job in virtual time or over real sockets, as the spec says, and return its history.
    Only the modules of that world are imported.
    """
    if spec.world == "virtual":
        from emucoll.harness.resilience.ft.simulator import VirtualJob

        ranks = spec.replicas * spec.ranks_per_replica
        cluster = find_cluster(spec.cluster, ranks, flag="--replicas × --ranks-per-replica")
        return VirtualJob(spec, cluster).run()
    from emucoll.harness.resilience.ft.controller import JobController
    from emucoll.harness.runtime.external.torchft import Lighthouse, run_torchft_server

    path = lighthouse_path(spec)
    if path is not None:  # torchft's real lighthouse replaces emucoll's coordinator
        settings = Lighthouse(min_view_size(spec), spec.join_timeout_s, spec.heartbeat_timeout_s)
        with run_torchft_server(path, settings) as lighthouse:
            progress.note(f"The coordinator is the lighthouse of {lighthouse.release.name}.")
            return run_controller(JobController(spec, progress, lighthouse).run)
    return run_controller(JobController(spec, progress).run)
