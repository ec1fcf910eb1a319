"""Common mistakes in a command line get the advice that fits them."""

from pathlib import Path

import pytest

from tests.cli.in_process import in_process, refusal
from tests.repositories import commit, git

OPTIONS_OF_TORCHRUN = """
    --nnodes --nproc-per-node --nproc_per_node --rdzv-backend --rdzv_endpoint --rdzv-id --rdzv-conf
    --standalone --max-restarts --monitor-interval --start-method --event-log-handler --role -m
    --module --no-python --run-path --log-dir -r --redirects -t --tee --local-ranks-filter
    --duplicate-stdout-filters --duplicate-stderr-filters --node-rank --master-addr --master_port
    --local-addr --logs-specs --numa-binding --signals-to-handle --shutdown-timeout
    --virtual-local-rank
"""
"""From torch/distributed/run.py of PyTorch 2.13."""


@pytest.mark.sampled
@pytest.mark.parametrize("command", ["run", "profile", "project"])
def test_the_options_of_torchrun_point_to_those_of_emucoll(command: str) -> None:
    for flag in OPTIONS_OF_TORCHRUN.split():
        message = refusal(command, flag, 8, "--script", "train.py")
        assert "torchrun" in message and "-np" in message and "--ranks-per-host" in message, flag


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("run --nproc-per-node=8 train.py", "--ranks-per-host"),
        ("run -np 64 train.py", "`--script train.py`"),
        ("run -np 64 train.py --lr 0.1", "`--script train.py`"),
        ("profile train.py", "`--script train.py`"),
        ("run -np 64 mine:main", "`--program mine:main`"),
        ("profile --budget 2 min", "`--budget 2min`"),
        ("profile --script train.py --budget 2 min", "`--budget 2min`"),
        ("run -np 8 --deadline=1h 30min", "`--deadline 1h30min`"),
        ("run -np 8 --record-bytes 1.5 kB", "`--record-bytes 1.5kB`"),
        ("profile -np 8 16", "`-np 8,16`"),
        ("sweep -np 8 16", "without spaces"),
        ("sweep -np 8, 16", "`-np 8,16`"),
    ],
)
def test_a_stray_word_gets_the_advice_that_fits_it(line: str, advice: str) -> None:
    assert advice in refusal(*line.split())


def test_two_numbers_are_not_glued_together() -> None:
    assert "816" not in refusal("run", "-np", 8, 16)


@pytest.mark.parametrize(("typed", "nranks"), [("98,304", 98_304), ("16,384", 16_384)])
def test_a_projection_reads_thousands_as_a_run_does(typed: str, nranks: int) -> None:
    ended = in_process("project", "-np", typed, "--cluster", "none", "--plan", "ncclx", "--json")
    assert ended.document["spec"]["n"] == [nranks]


@pytest.mark.parametrize(
    "line",
    ["check --program mine:main --base main", "compare main HEAD --runs runs.toml"],
)
def test_a_branch_that_only_the_remote_has_is_suggested(
    line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit(tmp_path / "upstream", {"mine.py": "def main(store, rank, world_size): pass"})
    git(tmp_path / "upstream", "switch", "-c", "feature")
    git(tmp_path, "clone", "upstream", "clone")
    monkeypatch.chdir(tmp_path / "clone")
    message = refusal(*line.split())
    assert "'origin/main'" in message and "shallow" not in message


@pytest.mark.parametrize("output", [(), ("--json",)], ids=["text", "json"])
@pytest.mark.parametrize("words", [("--groups",), ("--driver",), ()], ids=str)
def test_an_absurdly_long_word_is_shortened(
    words: tuple[str, ...], output: tuple[str, ...]
) -> None:
    """The error is emucoll's own for --groups, and click's for a choice and a stray argument."""
    ended = in_process("run", "-np", 4, *words, "[" * 3000, *output)
    message = ended.error["what"] if output else ended.err
    assert ended.exit_code == 2
    assert "[...[" in message and len(message) < 1000
