"""NVIDIA's own root of each release under its plan, with 1,024 ranks."""

import pytest

from emucoll.loading import find_plan
from tests.cli.command import Commands
from tests.interop.fetch import FetchError, fetch_nccl

pytestmark = [pytest.mark.full, pytest.mark.timeout(900)]

RELEASES = ("2.22.3", "2.23.4", "2.27.7", "2.28.9", "2.30.7")
NEWEST = ("2.29.7", "2.31.2", "2.32.7")
"""CI does not download these, which are another gigabyte."""
NRANKS, NRANKS_FOR_ALL_STEPS = 1024, 256
FEW_STEPS = 2
LONGEST_S = 800


@pytest.mark.parametrize(
    ("version", "roots", "steps"),
    [
        *((version, "", FEW_STEPS) for version in (*RELEASES, *NEWEST)),
        *((version, "+multiroot", FEW_STEPS) for version in (*RELEASES[1:], *NEWEST)),
        # AllGathers do not involve the root, so a whole one for each kind of ring is enough.
        *((version, "", None) for version in (RELEASES[0], NEWEST[-1])),
    ],
)
def test_each_plan_runs_against_the_root_of_its_release(
    tmp_path_factory: pytest.TempPathFactory, version: str, roots: str, steps: int | None
) -> None:
    try:
        library = fetch_nccl(version)
    except FetchError as error:
        pytest.skip(str(error))
    plan = find_plan(f"nccl-{version}{roots}")
    whole = steps is None
    flags = ("-np", NRANKS_FOR_ALL_STEPS) if whole else ("-np", NRANKS, "--steps", steps)
    emucoll = Commands(tmp_path_factory.mktemp("plan"))
    with emucoll.start(
        "run", "--plan", plan.name, "--root", f"libnccl:{library}", *flags, "--json",
        "--deadline", f"{LONGEST_S}s",
    ) as running:  # fmt: skip
        ended = running.end(within_s=LONGEST_S + 60)
    document = ended.document
    assert (document["ok"], document["wrong"]) == (True, 0)
    assert document["servers"] == {"root": f"NCCL {version}"}
    assert "root-version" not in ended.warnings
    assert document["formation"]["roots"] == (8 if roots else 1)
    assert document["descriptors"]["held_per_rank"] == plan.held_descriptors
    assert document["work"]["ranks"]["retries"] == 0
    for gather, record in zip(document["allgathers"], plan.gathers, strict=True):
        assert gather["record_bytes"] == record.record_bytes
        assert (gather["steps"] == gather["of_steps"]) is whole
