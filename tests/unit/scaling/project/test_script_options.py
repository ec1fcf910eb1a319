"""The options of `emucoll project` that need a script, or that a script replaces."""

import pytest

from tests.cli.in_process import in_process


@pytest.mark.parametrize(
    ("options", "refused"),
    [
        ("--script train.py --plan ncclx", "--plan"),
        ("--script train.py --groups tp=8,dp=8", "--groups"),
        ("--plan ncclx --until step", "--until"),
        ("--plan ncclx --deadline 1s", "--deadline"),
    ],
)
def test_misplaced_option_is_refused(options: str, refused: str) -> None:
    job = "-np", 64, "--cluster", "ethernet-64"
    error = in_process("project", "--json", *job, *options.split()).error
    assert error["code"] == "unsupported-option"
    assert error["what"].startswith(refused)
