"""What a user changes in the real job to move a limit or to save time, in their own framework.

Projections, profiles and failed runs all take their instructions from here.
`tests/interop/test_real_advice.py` follows them with the real programs. The other sources are named
beside each setting.
"""

from typing import NamedTuple

from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.harness.spec.resolved import Resolved
from emucoll.harness.spec.run import Spec
from emucoll.net.kernel_limits import DEFAULT_NR_OPEN
from emucoll.plans.pytorch import PyTorchStart
from emucoll.plans.steps import Plan

MEGATRON, TORCHTITAN = "megatron", "torchtitan"
_CALLS_OF_NEW_GROUP = {
    MEGATRON: "create_group of megatron/core/parallel_state.py",
    TORCHTITAN: "_init_one_process_group of torch/distributed/device_mesh.py",
}
"""The one function in which each framework calls `new_group`."""

WITHOUT_GLOO = (
    "pass --disable-gloo-process-groups to Megatron; the distributed optimizer then needs "
    "--ckpt-format torch_dist"
)
"""Megatron's arguments.py refuses the legacy format of checkpoints, which gathers through gloo."""


class StoreTimeout(NamedTuple):
    """The setting that limits a rank's wait for the store."""

    setting: str
    default_s: float


NCCLX_TIMEOUT = StoreTimeout("NCCL_TCPSTORE_IO_TIMEOUT", 300.0)
"""From `formRingViaTcpStore` and nccl_cvars.yaml in torchcomms."""
_PYTORCH_TIMEOUT = StoreTimeout("the timeout of init_process_group", 600.0)
"""PyTorch's kProcessGroupNCCLDefaultTimeout, which `init_process_group` gives to its store."""
_FRAMEWORK_TIMEOUTS = {
    MEGATRON: StoreTimeout("Megatron's --distributed-timeout-minutes", 600.0),
    TORCHTITAN: StoreTimeout("torchtitan's comm.init_timeout_seconds", 300.0),
}
"""Both frameworks call `init_process_group` themselves, with a timeout of their own."""


def framework_of(spec: Spec) -> str | None:
    """Return MEGATRON or TORCHTITAN if that framework creates the job's groups."""
    layout = spec.group_layout or ""
    return next((name for name in _CALLS_OF_NEW_GROUP if layout.startswith(name)), None)


def store_timeout_of(run: Resolved, phase: str) -> StoreTimeout:
    """Return the timeout of a rank's call of the store in this phase."""
    formation = run.groups.formation if phase.startswith("groups.") else run.plan.formation
    is_gloo = any(phase.startswith(f"groups.{kind.name}.") for kind in run.groups.gloo_kinds)
    is_pytorch = is_gloo or phase.startswith("pytorch.") or phase.endswith(".store_barrier")
    # NCCLX has a client of its own for the store.
    if isinstance(formation, TcpStoreRing) and not is_pytorch:
        return NCCLX_TIMEOUT
    return _FRAMEWORK_TIMEOUTS.get(framework_of(run.spec) or "", _PYTORCH_TIMEOUT)


def open_files_setting(needed: int) -> str:
    """Return what to raise so that a process may open `needed` files."""
    return "`ulimit -n`" if needed <= DEFAULT_NR_OPEN else "fs.nr_open, and then `ulimit -n`"


def roots_setting(plan: Plan, nranks: int, ranks_per_root: int) -> str:
    """Return how to give each root this many ranks. The sources are PyTorch's ProcessGroupNCCL.hpp
    and nccl2/NCCLBootstrap.cpp, and NCCL's nccl.h.
    """
    variable = f"TORCH_NCCL_RANKS_PER_ROOT={ranks_per_root}"
    if isinstance(plan.front, PyTorchStart):
        return variable
    return (
        f"{variable} with a recent PyTorch, or ncclCommInitRankScalable with "
        f"{-(-nranks // ranks_per_root)} unique ids if you call NCCL yourself"
    )


def install_command(plan_name: str) -> str:
    """Return how to install the release of NCCL or PyTorch that a plan is named after."""
    library, _, version = plan_name.partition("-")
    if library == "pytorch":
        return f"pip install 'torch=={version}.*'"
    # Both wheels install the same file, so the wrong one replaces the library that PyTorch loads.
    return f"pip install nvidia-nccl-cu13=={version}, or -cu12 if your PyTorch is built for CUDA 12"


def members_only_setting(spec: Spec) -> str:
    """Return how to let only the members of a group call `new_group`."""
    # With a bound device, new_group splits the default group, and waits for the other ranks.
    flag, caveat = "use_local_synchronization=True", "init_process_group must not get a device_id"
    if (framework := framework_of(spec)) is None:
        return f"new_group(ranks, {flag}), in the same order on all ranks; {caveat}"
    return f"pass {flag} to new_group in {_CALLS_OF_NEW_GROUP[framework]}; {caveat}"


def reuse_groups_setting(spec: Spec) -> str:
    """Return how to do without the groups that have the same ranks as earlier ones."""
    if (framework := framework_of(spec)) is None:
        return "Do not create the replaced groups."
    return (
        f"There is no option for this. In {_CALLS_OF_NEW_GROUP[framework]}, reuse the earlier "
        "group that has the same ranks and backend, instead of calling new_group."
    )
