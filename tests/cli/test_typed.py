"""What people type and save without thinking: taken as it is meant, or told at once."""

import json
from pathlib import Path

import pytest

from emucoll.harness.cli import decorator
from emucoll.harness.scaling.project.options import parse_project_spec
from tests.cli.in_process import in_process, refusal

PROJECT = ("project", "--plan", "ncclx", "--cluster", "ethernet-64", "--draws", 0)


def test_an_ambiguous_comma_is_reported_or_refused(tmp_path: Path) -> None:
    ended = in_process(*PROJECT, "-np", "8,016", "--out", tmp_path, "--json")
    assert "-np 8,016 is read as one number, 8016." in ended.err
    assert ended.exit_code == 2, "there are 64 places"
    assert "'8,200' is ambiguous" in refusal(*PROJECT, "-np", "8,200")
    ended = in_process(*PROJECT, "-np", "8, 200", "--json")
    assert [ended.document["spec"]["n"], ended.exit_code] == [[8, 200], 2]


def test_a_list_from_python_is_never_ambiguous() -> None:
    for sizes in ([50, 100], [98, 304]):
        assert list(parse_project_spec({"plan": "ncclx", "np": sizes}).n) == sizes


def test_the_reading_of_an_ambiguous_number_is_saved(tmp_path: Path) -> None:
    flags = ("-n", "100K", "--restart", "5m", "--out", tmp_path, "--json")
    ended = in_process("ett", *flags)
    assert ended.document["spec"]["n"] == [102_400]
    assert ended.document["spec"]["restart_s"] == 300
    assert ended.warnings["reading"] == "-n 100K is read as 102,400, because K is 1,024."
    assert json.loads((tmp_path / "result.json").read_bytes()) == ended.document


@pytest.mark.parametrize(("size", "count"), [("96K", 0), ("100K", 1)])
def test_one_screen_shows_a_reading_at_most_once(
    size: str, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(decorator, "_share_one_file", lambda: True)
    ended = in_process("ett", "-n", size)
    assert (ended.err + ended.out.decode()).count("is read as") == count


@pytest.mark.parametrize(("nranks", "warns"), [(512, False), (300_511, False), (300_512, True)])
def test_a_list_of_ranks_is_ambiguous_only_if_the_job_has_the_joined_rank(
    nranks: int, warns: bool
) -> None:
    ended = in_process("run", "--real-ranks", "300,511", "-np", nranks)
    assert ("If you meant 300511" in ended.err) == warns


@pytest.mark.parametrize("mode", ["one", "bootstrap"])
def test_a_mode_that_scripts_lack_asks_only_for_a_library(mode: str) -> None:
    advice = refusal("run", "-np", 64, "--real", mode)
    assert "needs --library" in advice and "--script" not in advice


def test_the_cluster_has_a_default_which_the_verdict_names() -> None:
    run = in_process("doctor", "-np", 8, "--world", "virtual", "--json")
    assert run.document["spec"]["cluster"] == "h100-roce-98k"
    projected = in_process("project", "-np", 8, "--plan", "ncclx", "--draws", 0)
    assert "h100-roce-98k" in projected.out.decode().rpartition("# assumes")[2]


def test_commas_separate_thousands_in_a_single_number() -> None:
    ended = in_process("doctor", "-np", "1,024", "--record-bytes", "64K", "--json")
    spec = ended.document["spec"]
    assert (spec["nranks"], spec["record_bytes"]) == (1024, 65_536)


@pytest.mark.parametrize("flag", ["-n", "-np", "--nranks"])
def test_numbers_of_gpus_go_by_every_name_that_commands_have_for_them(flag: str) -> None:
    assert in_process("ett", flag, 8, "--json").document["spec"]["n"] == [8]


TOO_LONG = "x" * 300
"""No file system has such a name."""


@pytest.mark.parametrize(
    "words",
    [
        ("runs", "--in", TOO_LONG),
        ("show", "x", "--in", TOO_LONG),
        ("compare", TOO_LONG, TOO_LONG),
        ("export", "--perfetto", "trace", "--from", TOO_LONG),
        ("doctor", "-np", 4, "--formation", "nccl-root", "--root", f"libnccl:{TOO_LONG}"),
        ("run", "-np", 4, "--groups", TOO_LONG, "--group-init", "new"),
    ],
    ids=lambda words: words[0],
)
def test_a_name_that_is_too_long_is_refused(words: tuple[object, ...]) -> None:
    refused = in_process(*words, "--json")
    assert refused.exit_code == 2
    assert "File name too long" in refused.error["what"]


def test_help_of_a_sweep_has_what_applies_to_many_runs() -> None:
    shown = in_process("sweep", "--help").out.decode()
    assert "--external-ranks" in in_process("run", "--help-all").out.decode()
    assert "--external-ranks" not in shown
    assert "--unique-id" not in shown
    assert "Keep all runs in this directory" in shown
