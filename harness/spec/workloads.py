"""Finds the kind of workload that a spec, or a command line, asks for."""

from collections.abc import Mapping

from msgspec.structs import asdict

from emucoll.harness.spec.emulated import FormationWorkload, PlanWorkload
from emucoll.harness.spec.library import LibraryWorkload
from emucoll.harness.spec.library_bootstrap import BootstrapWorkload
from emucoll.harness.spec.program import ProgramWorkload
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.script import ScriptWorkload
from emucoll.harness.spec.workload import Workload

WORKLOADS: tuple[type[Workload], ...] = (
    ScriptWorkload,
    ProgramWorkload,
    BootstrapWorkload,
    LibraryWorkload,
    PlanWorkload,
    FormationWorkload,
)
"""All kinds. If options ask for several, the first one is taken, and refuses the others."""


def workload_type(options: Mapping[str, object]) -> type[Workload]:
    """Return the kind of workload that options ask for, by the names of a spec's fields."""
    return next(workload for workload in WORKLOADS if workload.is_chosen(options))


def workload_of(spec: Spec) -> Workload:
    """Return what the ranks of `spec` run."""
    return workload_type(asdict(spec))(spec)
