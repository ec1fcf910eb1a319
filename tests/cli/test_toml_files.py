"""Slips in the TOML files that users write get the same answers in every kind of file."""

import tomllib
from pathlib import Path

import pytest

from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.toml_files import read_toml
from tests.cli.command import CHECKOUT
from tests.cli.in_process import refusal

COMMANDS = {
    "cluster": "run -np 2 --world virtual --cluster",
    "plan": "run -np 2 --plan",
    "sweep": "sweep",
    "check": "check",
    "job": "ett --profile",
    "signatures": f"diagnose {CHECKOUT}/examples/failed-job.log --signatures",
}
CLUSTER = 'extends = "ethernet-64"\n'
RUNS = "[[runs]]\nnp = 2\n"


def write(folder: Path, text: str) -> str:
    (folder / "mine.toml").write_text(text, encoding="utf-8")
    return str(folder / "mine.toml")


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("kind", COMMANDS)
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a." * 5000 + "a = 1", "too deeply nested"),
        ("[" + '"a" . ' * 200_000 + "a]", "too deeply nested"),
        ("a = " + "{a.a.a.a.a.a.a.a = " * 200 + "1" + "}" * 200, "too deeply nested"),
        ("a = \N{LEFT DOUBLE QUOTATION MARK}b\N{RIGHT DOUBLE QUOTATION MARK}", "LEFT DOUBLE QUOT"),
        ("a = 2,000\n", "without separators"),
        ("a = 50us\n", "need quotes"),
    ],
    ids=["key", "table", "inline", "quotes", "thousands", "unit"],
)
def test_a_slip_is_named(kind: str, text: str, expected: str, tmp_path: Path) -> None:
    assert expected in refusal(*COMMANDS[kind].split(), write(tmp_path, text))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("cluster", f"{CLUSTER}hosts = 2.000"),
        ("cluster", f'{CLUSTER}hosts = "2.000"'),
        ("cluster", f'{CLUSTER}hosts = {{ value = 2.000, source = "x" }}'),
        ("job", 'extends = "llama3-16k"\nreplicas = 2.000'),
        ("sweep", "[[runs]]\nnp = [4, 2.000]"),
        ("sweep", f"{RUNS}steps = 2.000"),
        ("check", f"{RUNS}record-bytes = 2.000"),
        ("check", f'{RUNS}[[gates]]\nexact = "peak_rss_bytes"\nat-most = 2.000'),
    ],
)
def test_a_point_that_may_separate_thousands(kind: str, text: str, tmp_path: Path) -> None:
    message = refusal(*COMMANDS[kind].split(), write(tmp_path, text))
    assert "is ambiguous" in message and "Did you mean 2000?" in message


@pytest.mark.parametrize("bandwidth", ["50 GB/s", "50GB", "50GBps", "50 GB / sec"])
def test_a_bandwidth_may_be_per_second(bandwidth: str, tmp_path: Path) -> None:
    cluster = find_cluster(write(tmp_path, f'{CLUSTER}bandwidth = "{bandwidth}"'), 2)
    assert cluster.profile.values["network.bandwidth"].value == 50e9


@pytest.mark.parametrize("bandwidth", ["400 Gb/s", "400Gbps", "400 Gbit/s"])
def test_bits_are_not_taken_for_bytes(bandwidth: str, tmp_path: Path) -> None:
    file = write(tmp_path, f'{CLUSTER}bandwidth = "{bandwidth}"')
    assert "Divide bits by 8" in refusal(*COMMANDS["cluster"].split(), file)


def test_odd_spaces_are_replaced_only_outside_strings(tmp_path: Path) -> None:
    dotted = "a." * 100
    template = (
        f"a_=_1_# it's {dotted}\n"
        f'b_=_["~\\"#{dotted}",_\'~\\\',_"""~"\n~"""",_\'\'\'~\'\n\'\'\'\',_"",_1.5]\n'
        "_[c]_\n"
    ).replace("~", "\N{NO-BREAK SPACE}")
    odd = template.replace("_", "\N{NO-BREAK SPACE}\N{ZERO WIDTH SPACE}")
    assert read_toml(write(tmp_path, odd), "") == tomllib.loads(template.replace("_", " "))
