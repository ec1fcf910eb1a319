"""Runs under one name are told apart all the same."""

from pathlib import Path

from emucoll.harness.scaling.check.decide.records import name_runs
from emucoll.harness.scaling.check.loader import read_check


def test_runs_share_a_name_only_if_just_their_ranks_differ(tmp_path: Path) -> None:
    file = tmp_path / "check.toml"
    file.write_text(
        '[[runs]]\nname = "two"\nnp = [2, 4]\nformation = ["tcpstore", "nccl-root"]\n'
        '[[runs]]\nname = "one"\nnp = [2, 4]\n[[runs]]\nnp = 2\nallgather = "ring"\n'
        '[[gates]]\nexact = "messages"\n'
    )
    names = name_runs(read_check(str(file)).runs)
    two = ["two, tcpstore ring-pipelined", "two, nccl-root ring-pipelined"]
    assert sorted(names[:4]) == sorted(two * 2)
    assert names[4:] == ["one", "one", "tcpstore ring"]
