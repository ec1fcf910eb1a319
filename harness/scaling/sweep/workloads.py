"""The table from each workload to the columns of its runs, and to what else differs in a sweep."""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from emucoll.harness.runtime.library.environment import users_files
from emucoll.harness.spec.emulated import FormationWorkload, PlanWorkload
from emucoll.harness.spec.library import LibraryWorkload
from emucoll.harness.spec.library_bootstrap import BootstrapWorkload
from emucoll.harness.spec.program import ProgramWorkload
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.script import ScriptWorkload, installed_torch, script_file
from emucoll.harness.spec.workload import Workload
from emucoll.harness.spec.workloads import workload_of
from emucoll.source_files import script_inputs


class WorkloadSweep(NamedTuple):
    """How one workload is swept."""

    columns: tuple[str, ...]
    """The metrics that get a column, if any run has them."""
    check: Callable[[Spec], object] = lambda _: None
    """Raises UsageError for a run that cannot start, so that it is not stored as failed."""
    input_files: Callable[[Spec], Iterable[str]] = lambda _: ()
    """Returns the files that a run reads, apart from the user's modules and the cluster's files."""
    compares_builds: bool = False
    """Whether the series are builds of the same code. Their rows then stand together by size or by
    metric, and a list of the runs names the build of each.
    """
    charted: tuple[str, ...] | None = None
    """The metrics that get a chart. None: all whose growth is fitted."""
    profile_flags: tuple[str, ...] = ()
    """What `emucoll profile` needs besides the workload's name, to measure the same."""


def _check_emulated(spec: Spec) -> None:
    if spec.world == "virtual":
        # Imported only now, since the simulator takes half a second to import.
        from emucoll.harness.runtime.simulation.run import check_virtual_options

        check_virtual_options(spec)


_EMULATED = WorkloadSweep(
    ("total_s", "formation_s", "ranks.cpu_s", "store.cpu_s", "root.cpu_s", "rss_bytes_per_rank"),
    _check_emulated,
    # The others repeat these, or describe emucoll's workers more than the algorithm.
    charted=("total_s", "formation_s", "ranks.messages"),
)
SWEEPS: dict[type[Workload], WorkloadSweep] = {
    FormationWorkload: _EMULATED,
    PlanWorkload: _EMULATED,
    ProgramWorkload: WorkloadSweep(
        (
            *("total_s", "ranks.requests", "ranks.connections", "ranks.bytes", "store.bytes"),
            *("ranks.cpu_s", "store.cpu_s", "rss_bytes_per_rank"),
        ),
        _check_emulated,
    ),
    ScriptWorkload: WorkloadSweep(
        (
            *("total_s", "script.cpu_s", "script.peak_rss_bytes", "script.groups"),
            *("script.collectives", "script.collective_bytes", "store.requests"),
        ),
        check=lambda _: installed_torch(),
        input_files=lambda spec: script_inputs(script_file(spec.label), spec.script_args),
    ),
    LibraryWorkload: WorkloadSweep(
        # Of NCCL's timers, these grow the most.
        (
            *("library.cpu_s", "library.timers.bootstrap", "library.timers.allgathers"),
            *("library.timers.connections", "library.timers.rest", "library.peak_rss_bytes"),
        ),
        input_files=lambda _: users_files(),
        compares_builds=True,
    ),
    BootstrapWorkload: WorkloadSweep(
        (
            *("total_s", "formation_s", "root.cpu_s", "library.root_descriptors", "library.chain"),
            *("ranks.connections", "ranks.bytes"),
        ),
        input_files=lambda _: users_files(),
        compares_builds=True,
        profile_flags=("--real", "bootstrap"),
    ),
}
"""Workloads with the same entry share a table of results. These are printed in this order."""


def sweep_of(spec: Spec) -> WorkloadSweep:
    """Return the table's entry for what the ranks of `spec` run."""
    return SWEEPS[type(workload_of(spec))]
