"""Commands in processes that have imported emucoll already: to import it takes longer than most
commands of the tests do. What depends on how Python is started needs a process of its own.
"""

import os
import pkgutil
from functools import cache
from pathlib import Path

from emucoll import harness
from emucoll.harness.scaling.check.checkouts.forkserver_client import ForkServer

CHECKOUT = Path(__file__).resolve().parents[1]
IMPORTED_ON_DEMAND = (
    "scipy.stats",
    "jinja2",
    "plotly.offline",
    "numpy.ma",
    "numpy.random",
)
"""What commands import only when they need it, and each would import anew."""


@cache
def forks() -> ForkServer:
    """What forks them, one at a time. It ends with the tests."""
    modules = [each.name for each in pkgutil.walk_packages(harness.__path__, "emucoll.harness.")]
    modules.remove("emucoll.harness.plugin")  # pytest's
    return ForkServer(CHECKOUT, os.environ, [*modules, *IMPORTED_ON_DEMAND])
