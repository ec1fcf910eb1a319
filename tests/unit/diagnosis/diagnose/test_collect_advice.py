"""The advice on dumps fits the user's PyTorch release."""

import pytest

from emucoll.harness.diagnosis.diagnose.collect_advice import ReleaseHints

COLLECT_ADVICE = ReleaseHints().collect_advice()

OLD, NEW = "TORCH_NCCL_TRACE_BUFFER_SIZE", "TORCH_FR_BUFFER_SIZE"


def advice_after(*lines: str) -> str:
    hints = ReleaseHints()
    for line in lines:
        hints.note_line(line)
    return hints.collect_advice()


@pytest.mark.parametrize(
    ("line", "variables", "words"),
    [
        ("PyTorch version: 2.1.2+cu121", [], "2.4 or later"),
        ("[E ProcessGroupNCCL.cpp:475] [Rank 1] Watchdog caught", [], "2.4 or later"),
        ("torch==2.5.1", [OLD], "/tmp/nccl_trace_rank_N"),
        ("/opt/torch-2.7.0/lib/libtorch.so", [OLD], "~/.cache/torch/nccl_trace_rank_N"),
        ("torch.__version__ = '2.13.0'", [NEW], "~/.cache/torch/comm_lib_trace_rank_N"),
        ("torch.__version__ = '2.13.0'", [NEW], "$XDG_CACHE_HOME/torch"),
        ("frame #2: c10d::ProcessGroupNCCL::Watchdog::runLoop()", [NEW], "TORCH_FR_DUMP_TEMP_FILE"),
        ("frame #3: c10d::ProcessGroupNCCL::ncclCommWatchdog()", [OLD], "DEBUG_INFO_TEMP_FILE"),
        ("[gloo/transport/tcp/pair.cc:534] Connection closed", [NEW], "no dump by itself"),
    ],
)
def test_signs_of_a_release(line: str, variables: list[str], words: str) -> None:
    advice = advice_after(line)
    assert [name for name in (OLD, NEW) if name in advice] == variables
    assert words in advice


@pytest.mark.parametrize(
    "lines",
    [
        ["/usr/lib/python3.12/site-packages/torch/nn/module.py", "torchvision 2.1", "gpytorch 1.9"],
        ["torch==2.5.1", "torch==2.9.0"],
    ],
)
def test_an_unknown_release_gets_both_spellings(lines: list[str]) -> None:
    assert advice_after(*lines) == COLLECT_ADVICE
    assert OLD in COLLECT_ADVICE
    assert NEW in COLLECT_ADVICE
    assert "TORCH_FR_DUMP_TEMP_FILE" in COLLECT_ADVICE
    assert "TORCH_NCCL_DEBUG_INFO_TEMP_FILE" in COLLECT_ADVICE


@pytest.mark.parametrize(("version", "variables"), [("2.4", [OLD]), ("2.10", [NEW])])
def test_the_format_of_a_dump_bounds_the_release(version: str, variables: list[str]) -> None:
    hints = ReleaseHints()
    hints.note_dump_version(version)
    assert [name for name in (OLD, NEW) if name in hints.collect_advice()] == variables
