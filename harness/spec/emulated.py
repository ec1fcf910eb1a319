"""The workloads in which emucoll's own ranks emulate an initialization."""

from collections.abc import Collection, Mapping
from typing import Any

from emucoll.collectives.rings import RING_BIDIR_HEADERLESS
from emucoll.harness.spec.names import check_known_name
from emucoll.harness.spec.plan_file import build_plan, content_of, load_plan
from emucoll.harness.spec.run import NO_ALLGATHER, Spec
from emucoll.harness.spec.workload import Metrics, Workload
from emucoll.loading import find_allgather, find_formation
from emucoll.plans.revisions import NCCL_REVISION, NCCLX_REVISION
from emucoll.plans.steps import Plan, one_allgather, without_nvls

_ALGORITHM_FIELDS = ("formation", "allgather", "record_bytes")
_METRICS = Metrics(
    main="total_s",
    main_subject="The time",
    fitted=(
        *("total_s", "formation_s", "ranks.cpu_s", "root.cpu_s", "store.cpu_s"),
        *("ranks.messages", "ranks.bytes", "ranks.connections", "store.requests", "store.bytes"),
        *("rss_bytes_per_rank", "peak_rss_bytes"),
    ),
)


class FormationWorkload(Workload):
    """The ranks form a ring, and run one AllGather."""

    kind, noun, metrics = "formation", "a formation with an AllGather", _METRICS

    @classmethod
    def is_chosen(cls, options: Mapping[str, object]) -> bool:
        return True  # it is the default

    @classmethod
    def fill_in(cls, fields: dict[str, Any]) -> None:
        defaults = Spec(nranks=1)
        for name in _ALGORITHM_FIELDS:
            if fields[name] is None:
                fields[name] = getattr(defaults, name)
        check_known_name("formation", fields["formation"])
        if fields["allgather"] != NO_ALLGATHER:
            check_known_name("AllGather", fields["allgather"])

    def load_plan(self) -> Plan:
        spec = self.spec
        assert spec.allgather is not None and spec.record_bytes is not None, "`fill_in` sets them"
        if spec.allgather == NO_ALLGATHER:
            formation = find_formation(spec.formation)
            return Plan(name=spec.label, text=spec.label, formation=formation, steps=())
        schedule, formation = find_allgather(spec.allgather), find_formation(spec.formation)
        return one_allgather(formation, schedule, spec.record_bytes, spec.nranks)

    @property
    def revised_in(self) -> tuple[int, ...]:
        return (NCCLX_REVISION,) if self.spec.allgather == RING_BIDIR_HEADERLESS.name else ()

    def describe(self) -> str:
        if self.spec.allgather == NO_ALLGATHER:
            return f"only the {self.spec.formation} formation"
        return f"the {self.spec.formation} formation and the {self.spec.allgather} AllGather"


class PlanWorkload(Workload):
    """The ranks run the whole initialization of a release."""

    kind, noun, metrics = "plan", "a plan", _METRICS
    has_nccl_timers = True
    _refusals = dict.fromkeys(_ALGORITHM_FIELDS, "A plan has its own formation and AllGathers.")

    @classmethod
    def fill_in(cls, fields: dict[str, Any]) -> None:
        check_known_name("plan", fields["plan"])
        fields["plan_file"] = content_of(fields["plan"])
        fields["formation"] = load_plan(fields["plan"]).formation.name

    def load_plan(self) -> Plan:
        spec, content = self.spec, self.spec.plan_file
        plan = load_plan(spec.label) if content is None else build_plan(content, spec.label)
        # NVLink multicast (NVLS) needs several ranks on a host.
        return plan if spec.nvls and spec.host_map.most > 1 else without_nvls(plan)

    def describe(self) -> str:
        return f"the plan {self.spec.plan}"

    def identity(self, others: Collection[Spec]) -> str:
        """A plan file that has changed between runs gets the fingerprint of its content."""
        spec = self.spec
        contents = {other.plan_file for other in others if other.plan == spec.plan}
        if spec.plan_file is None or len(contents) == 1:
            return spec.label
        return f"{spec.label} (content {spec.plan_file.fingerprint})"

    @property
    def revised_in(self) -> tuple[int, ...]:
        if self.spec.plan_file is not None:
            return ()
        # A user's `Plan`, whose name has a colon, may be made of any of emucoll's parts.
        if self.spec.label.startswith("ncclx-") or ":" in self.spec.label:
            return NCCL_REVISION, NCCLX_REVISION
        return (NCCL_REVISION,)
