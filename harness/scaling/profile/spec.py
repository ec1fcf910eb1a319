"""The input of `emucoll profile`, and its checks."""

from collections.abc import Callable
from typing import Any, Literal, TypeAlias

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.results.analysis.growth import MIN_SIZES
from emucoll.harness.runtime.validation import validate_run
from emucoll.harness.scaling.project.spec import DEADLINE_S, check_range
from emucoll.harness.spec.launch import Launch, reject_attach
from emucoll.harness.spec.names import check_known_name
from emucoll.harness.spec.options.option import field_defaults
from emucoll.harness.spec.plan_file import content_of, load_plan
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.program import UNSUPPORTED_FIELDS, check_program
from emucoll.harness.spec.resolved import has_nvls, resolve
from emucoll.harness.spec.run import INT_MAX, NO_ALLGATHER, Spec, check, is_endpoint
from emucoll.plans.steps import Gather
from emucoll.programs.program import PROGRAM

Progress: TypeAlias = Callable[[str, float], None]
"""A callback that receives the current stage of a profile, and the share of the work that is done.
"""
MAX_SIZES, MAX_REPEATS = 32, 100
STEPS = 64
"""The default for the most steps of an AllGather that a measured run does."""
_SIZE_RATIO = 4
"""The ratio between neighbouring sizes that are simulated on the way to the target."""
_MAX_QUICK_BYTES = 1 << 20
"""The bytes per rank up to which a cut-through AllGather is always run whole. A rank takes so few
in a few reads, however many steps they came by, so a part of the steps cannot be scaled to all.
"""


class ProfileSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `emucoll profile`."""

    n: tuple[int, ...]
    """The numbers of ranks that are run, from `-np`."""
    target: int
    """The size that the profile is about."""
    plan: str | None = None
    formation: str | None = None
    allgather: str | None = None
    record_bytes: int | None = None
    channels: int | None = None
    roots: int | None = None
    root: str = "builtin"
    """`builtin`, `libnccl` or `libnccl:PATH`. In virtual time the roots are always emucoll's
    own.
    """
    store: str = "builtin"
    """`builtin` or `torch`. In virtual time the store is always emucoll's own."""
    cluster: str = "h100-roce-98k"
    """The cluster on which the sizes and the target are simulated."""
    repeat: int = 3
    steps: int = STEPS
    """The most steps of an AllGather that a run on this machine does."""
    seed: int = 1
    deadline_s: float = 600.0
    sample: bool = True
    """Whether each size is run once more to sample which functions use the CPU."""
    out: str | None = None
    launch: Launch | None = None
    """The options for running on several hosts. It is None for a run on this machine alone."""
    driver: Literal["compiled", "python"] = "compiled"
    """What steps the AllGathers and the store in the runs on this machine."""
    library: str | None = None
    """The path of a real NCCL. One real rank runs it at each size, and nothing is simulated."""
    real: Literal["all", "one"] | None = None
    ranks_per_host: int | None = None
    """With a library, the GPUs of a host."""
    save_plan: str | None = None
    """With a library, the file to which its plan is written."""
    program: str | None = None
    """`module:function` of the user's own code, which the ranks run in place of a plan."""
    charge_cpu: bool = False
    """Whether the CPU time of a program's own code passes as virtual time."""
    sample_controller: bool = False
    """Whether emucoll's controller is sampled, too."""

    @property
    def real_servers(self) -> frozenset[str]:
        """The servers that are real libraries and do not run Python."""
        kinds = {"root": self.root, "store": self.store}
        return frozenset(name for name, kind in kinds.items() if kind != "builtin")

    @property
    def label(self) -> str:
        """A short name for what is run: the library, the plan or else the algorithms."""
        if self.library is not None:
            return self.library
        return self.plan or Spec(nranks=self.target, **self._algorithm_fields()).label

    @property
    def simulated_sizes(self) -> list[int]:
        """The sizes that are simulated: those that are run here, some on the way to the target, and
        the target.

        The sizes on the way are a quarter (1 / _SIZE_RATIO) of the next one each, so that together
        they take only a third of the target's time.
        """
        to_target = [self.target]
        while to_target[0] // _SIZE_RATIO > max(self.n):
            to_target.insert(0, to_target[0] // _SIZE_RATIO)
        return [*sorted(self.n), *(n for n in to_target if n > max(self.n))]

    def real_run_spec(self, n: int) -> Spec:
        """Return the spec of a run of `n` ranks on this machine. Long AllGathers are cut to
        `steps`.
        """
        cluster = find_cluster(self.cluster, self.target)
        spec = Spec(
            nranks=n,
            **self._algorithm_fields(),
            plan_file=content_of(self.plan),
            channels=self.channels,
            roots=self.roots,
            root=self.root,
            store=self.store,
            ranks_per_host=cluster.gpus_per_host,
            nvls=has_nvls(self.plan, cluster.has_nvls),
            seed=self.seed,
            deadline_s=self.deadline_s,
            launch=self.launch,
            driver=self.driver,
        )
        return msgspec.structs.replace(spec, steps=self._step_limit(spec))

    def _step_limit(self, spec: Spec) -> int | None:
        """Return the number of steps after which the AllGathers of `spec` are cut short, the same
        for all sizes; None if they are short enough to run whole.
        """
        resolved = resolve(spec)
        plan, extreme_sizes = resolved.plan, (min(self.n), max(self.n))
        # `limited` marks the AllGathers to which --steps applies.
        slow = [gather for gather in plan.gathers if gather.limited and not self._is_quick(gather)]
        steps_at_smallest, steps_at_largest = (
            max((gather.schedule.rounds(n) for gather in slow), default=0) for n in extreme_sizes
        )
        if steps_at_largest <= self.steps:
            return None
        if resolved.has_host_barrier:
            # A barrier needs the peers' addresses, which an AllGather that is cut short may not
            # deliver. For the sizes to be comparable, it must be left out of all or of none.
            smallest_has_barrier, largest_has_barrier = (
                plan.has_addresses(resolved.extent._replace(nranks=n), self.steps)
                for n in extreme_sizes
            )
            if smallest_has_barrier != largest_has_barrier:
                # Cut the smallest size short as well, so that it loses its barrier too.
                return max(1, min(self.steps, steps_at_smallest - 1))
        return self.steps

    def _is_quick(self, gather: Gather) -> bool:
        """Return whether running all steps of the AllGather is about as fast as running only
        some. That holds for a small cut-through one, whose blocks reach a rank in a few reads.
        """
        is_small = max(self.n) * gather.record_bytes <= _MAX_QUICK_BYTES
        return gather.schedule.flow == "cut-through" and is_small

    def virtual_run_spec(self, n: int) -> Spec:
        """Return the spec of a simulated run of `n` ranks on the cluster, with whole AllGathers."""
        # The deadline also limits how long a program's rank may spin, as on a clock that stands
        # still. At the sizes that are run here, it has been met over sockets.
        is_bounded = self.program is not None and n in self.n
        return msgspec.structs.replace(
            self.real_run_spec(n),
            steps=None,
            charge_cpu=self.charge_cpu,
            deadline_s=self.deadline_s if is_bounded else DEADLINE_S,
            handshake_s=DEADLINE_S,
            world="virtual",
            launch=None,
            cluster=self.cluster,
            root="builtin",
            store="builtin",
            driver="compiled",
        )

    def _algorithm_fields(self) -> dict[str, Any]:
        """Return the fields of a Spec that select what is run: a plan, or its parts."""
        if self.program is not None:
            no_allgather = {"allgather": None, "record_bytes": None}
            return {"program": self.program, "formation": PROGRAM, **no_allgather}
        parts = {
            name: value
            for name in ("formation", "allgather", "record_bytes")
            if (value := getattr(self, name)) is not None
        }
        if self.plan is None:
            return parts
        formation = load_plan(self.plan).formation.name
        # A plan has AllGathers of its own, so None overrides the defaults of a Spec.
        return {"plan": self.plan, "formation": formation, "allgather": None, "record_bytes": None}


def check_common_options(spec: ProfileSpec) -> None:
    """Raise UsageError for a bad value of an option that applies with and without a library."""
    for n in spec.n:
        check_range("-np", n, 2, INT_MAX)
    check_range("--target", spec.target, max(spec.n), INT_MAX)
    check_range("--repeat", spec.repeat, 1, MAX_REPEATS)
    check_range("--seed", spec.seed, 0, 2**63 - 1)
    if spec.out == "":
        raise UsageError("--out is empty: expected a directory ('.' for this one)")


def _reject_options_beside_program(spec: ProfileSpec) -> None:
    """Raise UsageError for an option that configures what a program replaces."""
    for name, default in field_defaults(ProfileSpec).items():
        if name in UNSUPPORTED_FIELDS and getattr(spec, name) != default:
            raise UsageError(
                f"--program and --{name.replace('_', '-')}: the ranks run only the program, with "
                "no ring, root or AllGather; leave one of the two out"
            )


def check_profile(spec: ProfileSpec) -> None:
    """Raise UsageError for input that makes no sense, or to which no growth can be fitted."""
    reject_attach(spec.launch, "a profile")
    for name in ("real", "ranks_per_host", "save_plan"):
        if getattr(spec, name) is not None:
            raise UsageError(f"--{name.replace('_', '-')} is for a real NCCL: give --library, too")
    if spec.program is not None:
        _reject_options_beside_program(spec)
    elif spec.charge_cpu:
        raise UsageError("--charge-cpu applies to a --program; leave it out")
    if spec.sample_controller and not spec.sample:
        raise UsageError("--sample-controller and --no-sample: leave one of the two out")
    if spec.plan is not None and (spec.formation or spec.allgather or spec.record_bytes):
        raise UsageError(
            f"--plan {spec.plan}: a plan has a formation and AllGathers of its own; leave "
            "--formation, --allgather and --record-bytes out"
        )
    if not 2 <= len(spec.n) <= MAX_SIZES:
        noun = "size" if len(spec.n) == 1 else "sizes"
        raise UsageError(
            f"-np names {len(spec.n)} {noun}: expected 2 to {MAX_SIZES}, "
            f"and {MIN_SIZES} to tell n from n², as in -np 128,256,512,1024,2048"
        )
    check_common_options(spec)
    check_range("--steps", spec.steps, 1, INT_MAX)
    for flag, server in (("--root", spec.root), ("--store", spec.store)):
        if is_endpoint(server):  # the HOST:PORT of somebody else's process
            raise UsageError(
                f"{flag} {server}: it runs already, and what it takes cannot be seen; name "
                "one that is started here"
            )
    if spec.plan is not None:
        check_known_name("plan", spec.plan)
    if spec.formation is not None:
        check_known_name("formation", spec.formation)
    if spec.allgather is not None and spec.allgather != NO_ALLGATHER:
        check_known_name("AllGather", spec.allgather)
    # Fail now if the cluster is unknown or too small, or if any of the runs would be rejected.
    find_cluster(spec.cluster, spec.target, "--target")
    for n in spec.n:
        run = spec.real_run_spec(n)
        check(run)
        if run.program is not None:
            check_program(run)
        validate_run(resolve(run))
    for n in spec.simulated_sizes:
        validate_run(resolve(spec.virtual_run_spec(n)), with_dry_runs=False)
