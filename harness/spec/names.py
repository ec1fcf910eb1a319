"""Checks for the names of plans, formations and AllGathers."""

from typing import Literal

from emucoll.collectives import ALLGATHERS
from emucoll.errors import UsageError
from emucoll.formation import FORMATIONS
from emucoll.harness.spec.suggestions import unknown_name_error
from emucoll.loading import is_path
from emucoll.plans import PLANS
from emucoll.plans.nccl import MULTIROOT
from emucoll.plans.releases import registered_name

_CUSTOM_NAME_HINT = "module:name is your own"


def refuse_unknown(what: Literal["plan", "formation", "AllGather"], name: str) -> None:
    """Raise UsageError for an unknown name, and suggest the nearest known one. A name of the form
    `module:name`, which is the user's own, is checked elsewhere.
    """
    if is_path(name):
        return
    if what == "plan":
        if registered_name(name.removesuffix(MULTIROOT)) is None:
            raise UsageError(
                f"{unknown_name_error(what, name, PLANS, MULTIROOT)}; {_CUSTOM_NAME_HINT}"
            )
        return
    registry = FORMATIONS if what == "formation" else ALLGATHERS
    if name not in registry:
        raise UsageError(f"{unknown_name_error(what, name, registry)}; {_CUSTOM_NAME_HINT}")
