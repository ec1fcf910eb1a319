"""The seeds of Python's `hash()` in the processes that run the user's code.

Each process of a real job has its own, and so its own hashes of strings and its own order of a set.
A fork keeps its parent's, so only a new interpreter can be given another one.
"""

import os

VARIABLE = "PYTHONHASHSEED"
SAME_SEED = {VARIABLE: "1"}
"""The default for simulations that are compared, in which a set must not have different orders."""


def users_hash_seed() -> int | None:
    """Return the seed that the user has set for all processes, if any."""
    text = os.environ.get(VARIABLE, "")
    return int(text) if text.isdecimal() else None


def choose_hash_seeds(seed: int, count: int) -> tuple[int, ...]:
    """Return different hash seeds that `--seed` determines; none if the user has fixed one."""
    if users_hash_seed() is not None:
        return ()
    return tuple((seed + index) % 2**32 for index in range(count))
