"""Checks for the names of plans, formations and AllGathers."""

from typing import Literal

from emucoll.collectives import ALL_ALLGATHERS
from emucoll.errors import UsageError
from emucoll.formation import FORMATIONS
from emucoll.harness.spec.plan_file import is_plan_file
from emucoll.harness.spec.suggestions import unknown_name_error
from emucoll.loading import is_path
from emucoll.plans import PLANS
from emucoll.plans.nccl import MULTIROOT
from emucoll.plans.releases import registered_name


def check_known_name(kind: Literal["plan", "formation", "AllGather"], name: str) -> None:
    """Raise UsageError for an unknown name, and suggest the nearest known one. A name of the form
    `module:name`, which is the user's own, and a plan file are checked elsewhere.
    """
    if is_path(name):
        return
    if kind == "plan":
        # A plan's name may end in `+multiroot`, and may name a release between two plans.
        if is_plan_file(name) or registered_name(name.removesuffix(MULTIROOT)) is not None:
            return
        error = unknown_name_error(kind, name, PLANS, suffix=MULTIROOT)
    else:
        registry = FORMATIONS if kind == "formation" else ALL_ALLGATHERS
        if name in registry:
            return
        error = unknown_name_error(kind, name, registry)
    if name.endswith(".py"):
        module = name.removesuffix(".py").removeprefix("./").replace("/", ".")
        text = f"{name!r} is a file. Name its module and the {kind} in it, as in {module}:NAME."
        raise UsageError(text, error_code=error.error_code)
    raise UsageError(
        f"{error}. For your own {kind}, write module:name.", error_code=error.error_code
    )
