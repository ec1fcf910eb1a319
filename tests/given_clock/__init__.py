"""A clock that counts a profile's work, so that a budget reaches as far on every machine."""

import os
from pathlib import Path


def with_given_clock() -> dict[str, str]:
    """Return the variables that give the clock to a command and to all processes that it starts."""
    folders = [str(Path(__file__).parent), os.environ.get("PYTHONPATH")]
    return {"PYTHONPATH": os.pathsep.join(filter(None, folders))}
