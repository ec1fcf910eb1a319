"""Checks the input of `emucoll profile --script`, and makes the specs of its runs."""

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.formatting import pluralize
from emucoll.harness.scaling.profile.spec import MAX_SIZES, ProfileSpec, check_common_options
from emucoll.harness.spec.options.option import field_defaults
from emucoll.harness.spec.options.run import complete_spec
from emucoll.harness.spec.run import Spec

FEWEST_SIZES = 3
"""The number of sizes below which growth cannot be told from noise."""
_REFUSALS = {
    "real": ("--real", "Too few real ranks fit on a machine to show how a line grows."),
    "sample": ("--no-sample", "The samples are its evidence."),
    "sample_controller": ("--sample-controller", "Only the real ranks are sampled."),
    "save_plan": ("--save-plan", "It needs --library."),
}
"""The options that `run --script` does not refuse by itself."""


def run_spec(spec: ProfileSpec, n: int) -> Spec:
    """Return the spec of a run with `n` ranks. Raises UsageError."""
    return complete_spec(_run_options(spec, n))


def _run_options(spec: ProfileSpec, n: int) -> dict[str, object]:
    defaults = field_defaults(ProfileSpec)
    given = {
        name: value
        for name in Spec.__struct_fields__
        if name in defaults and (value := getattr(spec, name)) != defaults[name]
    }
    real_ranks = tuple(min(rank, n - 1) for rank in spec.real_ranks)
    return given | {"nranks": n, "real_ranks": real_ranks, "cluster": spec.cluster, "out": None}


def check_script_profile(spec: ProfileSpec) -> None:
    """Raise UsageError for options that make no sense with a script, and for impossible sizes."""
    for name, (flag, reason) in _REFUSALS.items():
        if getattr(spec, name) != field_defaults(ProfileSpec)[name]:
            raise UsageError(
                f"{flag} does not apply to the profile of a script. {reason}",
                error_code=ErrorCode.UNSUPPORTED_OPTION,
            )
    check_common_options(spec)
    complete_spec(_run_options(spec, spec.target) | {"real_ranks": spec.real_ranks})
    if not spec.chooses_sizes and not FEWEST_SIZES <= len(set(spec.n)) <= MAX_SIZES:
        raise UsageError(
            f"-np has {pluralize(len(set(spec.n)), 'size')}, but the profile of a script needs "
            f"{FEWEST_SIZES} to {MAX_SIZES}. Leave it out to let emucoll choose them."
        )
