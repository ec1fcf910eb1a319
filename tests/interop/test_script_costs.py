"""A script gets only the ranks that it needs, and these share only the imports that they can."""

import textwrap
from pathlib import Path

import pytest

from tests.interop.script_runs import PREAMBLE, Scripts

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]

SAVE = """
    import torch.distributed.checkpoint as dcp
    from torch.distributed.fsdp import fully_shard
    model = fully_shard(torch.nn.Linear(2, n, bias=False, device="meta"))
    dcp.save(model.to_empty(device="cuda").state_dict(), checkpoint_id="saved")
"""
RENAME = """
    dist.barrier()
    if rank == 0: os.rename("saved", "final")
    dist.all_reduce(torch.ones(1, device="cuda"))
"""
BEFORE_THE_LAST_BARRIER = {
    "a look for a file": ('os.path.exists("done")', 3),
    "a look and another barrier": ('os.path.exists("done")\ndist.barrier()', 6),
    "a file for each rank": ('open(f"part-{rank}", "w").close()', 6),
    "a distributed checkpoint": (SAVE, 3),
    "a renamed checkpoint": (SAVE + RENAME, 6),
}


@pytest.mark.parametrize("name", BEFORE_THE_LAST_BARRIER)
def test_a_barrier_starts_ranks_only_for_files_that_need_them(name: str, tmp_path: Path) -> None:
    body, expected_ranks = BEFORE_THE_LAST_BARRIER[name]
    scripts = Scripts(tmp_path)
    document = scripts.run(f"{textwrap.dedent(body)}\ndist.barrier()", np=256).document
    assert document["error"] is None
    assert len(document["script"]["real_ranks"]) == expected_ranks
    # A rank that started only after the renaming would make the folder again.
    assert not {"saved", "final"} <= set(document["script"]["file_changes"]["not_applied"])


READS_A_GUESS = """
    weights = torch.rand(10_000, device="cuda")
    dist.all_reduce(weights)
    weights.sum().item()
"""


def test_a_guess_is_not_confirmed_with_ever_more_ranks(tmp_path: Path) -> None:
    """Each rank of a host has another structure, as with the keys of FSDP's optimizer."""
    gather = "    dist.all_gather_object([None] * n, [None] * [3, 1, 7, 2, 5, 8, 6, 4][rank % 8])"
    scripts = Scripts(tmp_path)
    exact, guessed = (scripts.run(start + gather).document for start in ("", READS_A_GUESS))
    assert len(exact["script"]["real_ranks"]) > 16
    assert 12 <= len(guessed["script"]["real_ranks"]) < 16
    assert guessed["script"]["collectives"][-1]["answer"] == "guessed"


def test_regular_contributions_still_get_their_rule_after_a_guess(tmp_path: Path) -> None:
    gather = """
    answer = [None] * n
    dist.all_gather_object(answer, [rank] * (rank % 3))
    assert answer == [[r] * (r % 3) for r in range(n)]
    """
    document = Scripts(tmp_path).run(READS_A_GUESS + gather).document
    assert document["error"] is None
    assert document["script"]["collectives"][-1]["answer"] == "guessed"


IMPORTS = """
import os, sys
print("shared" if "scipy.stats" in sys.modules else "own", file=open("imports.log", "a"))
{setting}
import scipy.stats
"""
NEEDS_SIX_RANKS = 'dist.all_reduce(torch.ones(1, device="cuda"))'


def test_later_ranks_share_a_library_and_report_its_time(tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    name = scripts.write(NEEDS_SIX_RANKS, preamble=IMPORTS.format(setting="") + PREAMBLE)
    ranks = scripts.command("run", "-np", 256, "--script", name).document["script"]["ranks"]
    assert (scripts.kept / "imports.log").read_text().split() == 3 * ["own"] + 3 * ["shared"]
    import_times_s = [rank["import_cpu_s"] for rank in ranks]
    assert min(import_times_s) > max(import_times_s) / 10


@pytest.mark.parametrize(
    "setting",
    ['if os.environ["RANK"] != "0": os.environ["SCIPY_ARRAY_API"] = "1"', 'sys.path.append("lib")'],
    ids=["a variable of some ranks", "the search path"],
)
def test_a_library_that_the_script_configures_is_not_shared(setting: str, tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    name = scripts.write(NEEDS_SIX_RANKS, preamble=IMPORTS.format(setting=setting) + PREAMBLE)
    assert scripts.command("run", "-np", 256, "--script", name).exit_code == 0
    assert (scripts.kept / "imports.log").read_text().split() == 6 * ["own"]
