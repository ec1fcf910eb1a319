"""The nodes of the present Slurm allocation, and the job step that starts a command on one."""

import os
from collections.abc import Sequence

from emucoll.errors import UsageError
from emucoll.harness.spec.host_lists import MAX_HOSTS, expand_hosts

SRUN = (
    "srun --nodes=1 --ntasks=1 --ntasks-per-node=1 --nodelist={host} --overlap --whole "
    "--gres=none --export=ALL --cpu-bind=none --mpi=none --job-name=emucoll"
)
"""One task with all CPUs and memory that the job has on its node, and none of its GPUs. With a step
for each node, a failure can be attributed to its node.
"""
_KEPT_PREFIXES = (
    "SLURM_CLUSTER",
    "SLURM_CONF",
    "SLURM_CONTAINER",
    "SLURM_DEBUG",
    "SLURM_HET_SIZE",
    "SLURM_JOBID",
    "SLURM_JOB_ID",
    "SLURM_JWT",
    "SLURM_NETWORK",
    "SLURM_NODE_ALIASES",
    "SLURM_SACK_",
    "SLURM_SPANK_",
    "SLURM_WORKING_CLUSTER",
    "SRUN_CONTAINER",
)
"""The beginnings of the variables that tell srun where the cluster and the job are."""


def step_templates(chosen: Sequence[str]) -> dict[str, str]:
    """Return the template of the srun command for each of the chosen nodes, or for all nodes of the
    allocation if none is chosen. Raises UsageError.
    """
    # Only a heterogeneous job has several lists, one for each of its components.
    lists = _node_lists()
    templates: dict[str, str] = {}
    for component, (variable, node_list) in enumerate(lists.items()):
        group = f" --het-group={component}" if len(lists) > 1 else ""
        for node in expand_hosts(node_list, variable):
            templates.setdefault(node, f"{SRUN}{group} {{command}}")
    if len(templates) == 1:
        raise UsageError(
            f"--launcher slurm: the allocation has one node, {next(iter(templates))}. Ask for more "
            "with -N, or run there without --launcher."
        )
    for name in chosen:
        if name not in templates:
            raise UsageError(
                f"--hosts: {name} is not in the allocation. Choose among {','.join(lists.values())}"
            )
    if not chosen and len(templates) > MAX_HOSTS:
        raise UsageError(
            f"--launcher slurm: the allocation has {len(templates)} nodes, but a run cannot have "
            f"more than {MAX_HOSTS} hosts. Select fewer with --hosts."
        )
    return {node: templates[node] for node in chosen or templates}


def step_environment() -> dict[str, str]:
    """Return the environment for srun.

    salloc and sbatch export their options as variables, which srun takes for options of its own.
    They describe the user's tasks (GPUs, tasks per GPU, memory, binding, files for the output) and
    contradict our single task. Every release of Slurm adds more, so all but a known few are
    removed. Slurm then sets the step's own variables on the node.
    """
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("SLURM_", "SRUN_")) or name.startswith(_KEPT_PREFIXES)
    }


def _node_lists() -> dict[str, str]:
    """Return the list of nodes of each component of the job, by the name of its variable. Only a
    heterogeneous job has several. Raises UsageError.
    """
    lists: dict[str, str] = {}
    # The components are numbered from 0 on, so `len(lists)` is the number of the next one.
    while node_list := os.environ.get(variable := f"SLURM_JOB_NODELIST_HET_GROUP_{len(lists)}"):
        lists[variable] = node_list
    if len(lists) > 1:
        return lists
    if node_list := os.environ.get("SLURM_JOB_NODELIST"):
        return {"SLURM_JOB_NODELIST": node_list}
    raise UsageError(
        "--launcher slurm needs a Slurm allocation. Run the command under "
        "`salloc -N 4 --exclusive`, or in a script for `sbatch --no-requeue`."
    )
