"""Checks the input of `emucoll profile --library`, and makes the specs of its runs."""

from emucoll.errors import UsageError
from emucoll.harness.results.analysis.growth import MIN_SIZES
from emucoll.harness.scaling.profile.spec import MAX_SIZES, ProfileSpec, check_common_options
from emucoll.harness.spec.library import FORMATION, INSTEAD, check_library
from emucoll.harness.spec.options.option import field_defaults
from emucoll.harness.spec.run import Spec, check
from emucoll.harness.spec.topology import users_topology

_SUPPORTED_FIELDS = frozenset(
    {
        *("n", "target", "library", "real", "ranks_per_host", "save_plan"),
        *("repeat", "sample", "deadline_s", "seed", "out"),
    }
)
_INSTEAD = {
    "channels": INSTEAD["channels"],
    "cluster": "no network is simulated; use --save-plan FILE, then `emucoll project --plan FILE`",
    "launch": "one real rank is profiled on this machine; leave --launcher out",
    "steps": "the library runs its AllGathers whole",
    **dict.fromkeys(("root", "roots", "store"), "the root is impersonated, and there is no store"),
}
"""Why an option has no effect on a library's profile, and what to use instead."""


def run_spec(spec: ProfileSpec, n: int) -> Spec:
    """Return the spec of one real rank among `n`. Raises UsageError."""
    return Spec(
        nranks=n,
        library=spec.library,
        real="one",
        formation=FORMATION,
        allgather=None,
        record_bytes=None,
        ranks_per_host=gpus_per_host(spec),
        deadline_s=spec.deadline_s,
        seed=spec.seed,
        record=False,
    )


def gpus_per_host(spec: ProfileSpec) -> int:
    """Return the user's choice, or else the number in their topology file, or else the default."""
    if spec.ranks_per_host is not None:
        return spec.ranks_per_host
    if (topology := users_topology()) is not None:
        return len(topology.gpu_bus_ids)
    return int(field_defaults(Spec)["ranks_per_host"])


def check_library_profile(spec: ProfileSpec) -> None:
    """Raise UsageError for options that make no sense with a library, and for impossible sizes."""
    for name, default in field_defaults(ProfileSpec).items():
        if name not in _SUPPORTED_FIELDS and getattr(spec, name) != default:
            flag = "--launcher" if name == "launch" else f"--{name.replace('_', '-')}"
            reason = _INSTEAD.get(name, "it is for emulated ranks; leave one of the two out")
            raise UsageError(f"--library and {flag}: {reason}")
    if spec.real == "all":
        raise UsageError(
            "--real all: too few real ranks fit on a machine to show how a function grows, and "
            "their timers include waiting for its cores. Leave it out, or use `emucoll sweep`"
        )
    if not MIN_SIZES <= len(spec.n) <= MAX_SIZES:
        raise UsageError(
            f"-np: with --library it takes {MIN_SIZES} to {MAX_SIZES} sizes to tell n from n², as "
            f"in -np 1024..16384, and there are {len(spec.n)}"
        )
    check_common_options(spec)
    if spec.save_plan == "":
        raise UsageError("--save-plan is empty: expected a file, such as nccl.toml")
    if min(spec.n) < (two_hosts := 2 * gpus_per_host(spec)):
        raise UsageError(f"-np {min(spec.n)}: expected at least two hosts, or {two_hosts} ranks")
    for n in spec.n:
        check(run := run_spec(spec, n))
        check_library(run)
