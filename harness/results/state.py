"""The folder in which emucoll keeps what outlasts a command, such as the history of runs."""

import os
from pathlib import Path

STATE_VARIABLE = "EMUCOLL_STATE"


def state_folder() -> Path:
    """Return the folder, by default ~/.local/state/emucoll. It may not exist yet."""
    if configured := os.environ.get(STATE_VARIABLE):
        return Path(os.path.expanduser(configured))
    return Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"), "emucoll")
