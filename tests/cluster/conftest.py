"""Hosts for the tests of this folder."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cli.conftest import emucoll as emucoll
from tests.cluster.lab import Lab, lab_in


@pytest.fixture
def lab() -> Iterator[Lab]:
    """Three hosts and a head. Their folder has a short name, since sockets lie in it."""
    with tempfile.TemporaryDirectory(prefix="lab") as folder, lab_in(Path(folder)) as built:
        yield built
