"""What a host needs in order to join a run, and the times that both sides rely on."""

import os

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.runtime.rpc.zmq_auth import Keys

HEARTBEAT_S = 0.5
"""The seconds between two heartbeats, in either direction."""
MAX_MISSED_HEARTBEATS = 10
"""The number of heartbeats in a row without which a host counts as lost."""
LEASE_S = 20.0
"""The seconds for which a host goes on without a message from the controller."""
HOST_PREFIX = "host "
"""The prefix of the name under which a host's process registers with the controller."""
SECRET_VARIABLE = "EMUCOLL_SECRET"
MIN_SECRET_CHARACTERS = 32


class JoinToken(msgspec.Struct, frozen=True, kw_only=True):
    """What a host needs to join one run: its name, the controller's endpoint and the keys."""

    name: str
    controller: str
    """The controller's endpoint, as ZeroMQ writes it."""
    credentials: str
    connect_s: float = LEASE_S
    """The seconds within which the controller must answer."""
    ends_with_stdin: bool = False
    """True if whatever starts the host holds its stdin open for as long as it lives itself."""


def keys_from_environment() -> Keys:
    """Derive a run's keys from the secret that the user has given to the controller and all hosts
    (`--launcher attach`). Raises UsageError if it is missing or too short.
    """
    secret = os.environ.get(SECRET_VARIABLE, "").strip()
    if len(secret) < MIN_SECRET_CHARACTERS:
        raise UsageError(
            f"{SECRET_VARIABLE} must hold the same {MIN_SECRET_CHARACTERS} or more random "
            "characters on the controller and all hosts. Generate them with `openssl rand -hex 32`."
        )
    return Keys.make(os.fsencode(secret))
