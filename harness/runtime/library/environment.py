"""The environment of real ranks: the user's NCCL_* variables, those that emucoll must set, and the
description of the host for the stand-in (`standin/host.c`).
"""

import os
import re

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.formatting import printable
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.runtime.library.build import LINK_VARIABLE, NET_PLUGIN
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.topology import VARIABLE, Topology

_PREFIX = "EMUCOLL_STANDIN_"
_FIRST_SM_WITH_NVLS = 90
_DEFAULT_SUBSYSTEMS = "INIT,BOOTSTRAP,ENV"
"""What NCCL logs by default."""
_REPLACED = {
    "NCCL_COMM_BLOCKING": "ranks wait until each of their calls has finished",
    "NCCL_COMM_ID": "emucoll starts the root",
    "NCCL_DEBUG_FILE": "emucoll collects the logs, and --out saves them",
    "NCCL_HOSTID": "each emulated host has its own id",
    "NCCL_SOCKET_FAMILY": "emucoll chooses the network",
    "NCCL_SOCKET_IFNAME": "emucoll chooses the network",
}
"""The user's variables that cannot reach the library, and why."""


def users_variables() -> dict[str, str]:
    """Return the variables by which the user configures or changes the library."""
    others = ("LD_PRELOAD", LINK_VARIABLE)
    names = sorted(name for name in os.environ if name.startswith("NCCL_") or name in others)
    # The round trip replaces bytes that are no UTF-8, which a result could not store.
    return {
        name: os.fsencode(os.environ[name]).decode(errors="replace")
        for name in names
        if name not in _REPLACED and name.isascii()
    }


def users_files() -> list[str]:
    """Return the files that configure or change the library: its own configuration files, and those
    that the user's variables name, such as NCCL_TOPO_FILE.
    """
    inputs = (value for name, value in users_variables().items() if "DUMP" not in name)
    paths = [path for value in inputs for path in (value, *re.split("[: ]", value)) if path]
    paths += [os.path.expanduser("~/.nccl.conf"), "/etc/nccl.conf"]
    return list(dict.fromkeys(filter(os.path.isfile, paths)))


def refuse_missing_store(spec: Spec, library_name: str) -> None:
    """Raise UsageError if ranks that are processes would wait for a store that nobody runs."""
    mode = os.environ.get("NCCL_FASTINIT_MODE") or "none"
    # Only ranks on real hosts can reach a store of the user's. The others have a private network.
    has_own_store = spec.launch is not None and "MASTER_ADDR" in os.environ
    if library_name == "NCCLX" and mode != "none" and not has_own_store:
        raise UsageError(
            f"with NCCL_FASTINIT_MODE={printable(mode)}, NCCLX needs a store, which --real "
            f"{spec.real} lacks. Use --real bootstrap, or unset the variable to form the ring "
            "through the root.",
            error_code=ErrorCode.UNSUPPORTED_OPTION,
        )


def rank_variables(spec: Spec, topology: Topology) -> dict[str, str]:
    """Return the variables that all processes of a run have, on whichever machine."""
    users = users_variables()
    users.pop(VARIABLE, None)  # they get a completed copy of the file
    # RAS is off because its threads dial other hosts, at times that differ from run to run. That
    # does not matter to a run that only has to work.
    defaults = {"NCCL_IB_DISABLE": "1", "NCCL_RAS_ENABLE": str(int(spec.exercise))}
    if "NCCL_NET_PLUGIN" not in users:
        defaults |= {"NCCL_NET_PLUGIN": NET_PLUGIN, "NCCL_NET": NET_PLUGIN}
    standin = {
        "GPUS": ",".join(topology.gpu_bus_ids),
        "SM": str(topology.compute_capability),
        "NICS": ",".join(topology.nic_names),
        "NIC_MBPS": ",".join(map(str, topology.nic_mbps)),
        "NVLS": str(int(spec.nvls and topology.compute_capability >= _FIRST_SM_WITH_NVLS)),
        "IMPERSONATING": str(int(spec.real == "one")),
    }
    described = {_PREFIX + name: value for name, value in standin.items()}
    fixed = {"NCCL_COMM_BLOCKING": "1", **_logging_variables(users)}  # also against an nccl.conf
    if spec.real == "bootstrap":
        # So many ranks log only their warnings, unless the user asks for more.
        is_verbose = users.get("NCCL_DEBUG", "").upper() in ("INFO", "TRACE")
        fixed |= {"NCCL_RAS_ENABLE": "0"} | ({} if is_verbose else {"NCCL_DEBUG": "WARN"})
    return defaults | users | fixed | described


def process_environment(
    variables: dict[str, str], folder: str, cuda_version: int, interface: str, topology_fd: int
) -> dict[str, str]:
    """Return the environment of a process on this machine. `variables` are those of
    `rank_variables`, `folder` has the stand-in, and the process inherits `topology_fd`.
    """
    # NCCL is configured by the controller's variables alone, also on other machines.
    own = {name: value for name, value in os.environ.items() if not name.startswith("NCCL_")}
    search_path = filter(None, (folder, os.environ.get("LD_LIBRARY_PATH")))
    return {
        **own,
        **variables,
        "LD_LIBRARY_PATH": os.pathsep.join(search_path),
        "NCCL_TOPO_FILE": f"/proc/self/fd/{topology_fd}",
        "NCCL_SOCKET_IFNAME": f"={interface}",  # without = NCCL takes it for a prefix
        "NCCL_SOCKET_FAMILY": "AF_INET",
        f"{_PREFIX}CUDA": str(cuda_version),
    }


def _logging_variables(users: dict[str, str]) -> dict[str, str]:
    """Return the user's choice of logging, widened to the lines that the result is read from."""
    level = users.get("NCCL_DEBUG", "").upper()
    subsystems = users.get("NCCL_DEBUG_SUBSYS", "").upper() or _DEFAULT_SUBSYSTEMS
    others = [name for name in subsystems.removeprefix("^").split(",") if name != "INIT"]
    is_exclusion = subsystems.startswith("^")  # all but these
    return {
        "NCCL_DEBUG": level if level == "TRACE" else "INFO",
        "NCCL_DEBUG_SUBSYS": "^" + ",".join(others)
        if is_exclusion
        else ",".join(["INIT", *others]),
        "NCCL_DEBUG_FILE": "",  # the same as none
    }


def environment_warnings(spec: Spec, topology: Topology) -> list[RunWarning]:
    """Return warnings about settings of the user's that were replaced or completed."""
    replaced = dict(_REPLACED)
    if spec.real == "bootstrap" and os.environ.get("NCCL_RAS_ENABLE") != "0":
        replaced["NCCL_RAS_ENABLE"] = "RAS keeps its state in globals, which all ranks would share"
    warnings = [
        RunWarning(code="variable-ignored", text=f"{name} is ignored, because {reason}.")
        for name, reason in replaced.items()
        if name in os.environ
    ]
    if topology.assumed:
        text = (
            f"{VARIABLE} lists devices without describing them, so emucoll assumes that "
            f"{' and '.join(topology.assumed)}. To avoid that, use a file that a real job has "
            "written to NCCL_TOPO_DUMP_FILE."
        )
        warnings.append(RunWarning(code="topology-completed", text=text))
    return warnings
