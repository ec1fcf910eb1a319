"""The profiler of each kind of workload."""

from emucoll.harness.scaling.profile.emulated.profiler import EmulatedProfiler, ProgramProfiler
from emucoll.harness.scaling.profile.library.bootstrap import BootstrapProfiler
from emucoll.harness.scaling.profile.library.profiler import LibraryProfiler
from emucoll.harness.scaling.profile.profiler import Profiler
from emucoll.harness.scaling.profile.script.profiler import ScriptProfiler
from emucoll.harness.spec.emulated import FormationWorkload, PlanWorkload
from emucoll.harness.spec.library import LibraryWorkload
from emucoll.harness.spec.library_bootstrap import BootstrapWorkload
from emucoll.harness.spec.program import ProgramWorkload
from emucoll.harness.spec.script import ScriptWorkload
from emucoll.harness.spec.workload import Workload

PROFILERS: dict[type[Workload], type[Profiler]] = {
    FormationWorkload: EmulatedProfiler,
    PlanWorkload: EmulatedProfiler,
    ProgramWorkload: ProgramProfiler,
    ScriptWorkload: ScriptProfiler,
    LibraryWorkload: LibraryProfiler,
    BootstrapWorkload: BootstrapProfiler,
}
