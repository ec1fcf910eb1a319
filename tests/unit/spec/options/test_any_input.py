"""Whatever a user types or a file holds, each parser gives a value or a usage error, and soon.

Texts are drawn, and valid ones are damaged as editors, spreadsheets and full disks do it.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from emucoll.errors import UsageError
from emucoll.harness.report.text import render_full
from emucoll.harness.resilience.ett.job_profile import load_profile
from emucoll.harness.results.codec import from_json, to_json
from emucoll.harness.results.failures import failure_result
from emucoll.harness.runtime.report.build import build_report
from emucoll.harness.scaling.check.loader import read_check
from emucoll.harness.spec.fault_parser import parse_injection
from emucoll.harness.spec.faults import RankFault
from emucoll.harness.spec.groups import check_groups, parse_groups
from emucoll.harness.spec.numbers import (
    parse_count,
    parse_counts,
    parse_names,
    parse_number,
    parse_ranks,
    parse_share,
    remark_on_numbers,
)
from emucoll.harness.spec.options.grids import read_sweep_file
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.profiles.rank_order import read_rank_order
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.units import (
    parse_bandwidth,
    parse_hop_delay,
    parse_size,
    parse_sizes,
    parse_start_skew,
    parse_time,
    parse_time_or_auto,
    parse_times,
)
from tests.cli.command import CHECKOUT

TYPED: dict[Callable[[str], object], tuple[str, ...]] = {
    parse_count: ("98,304", "96K", "1e5"),
    parse_counts: ("8192,98,304", "96K,8"),
    parse_number: ("6.5", "1e-3"),
    parse_share: ("90%", "0.9"),
    parse_names: ("ncclx,nccl-2.30.7",),
    parse_ranks: ("3,7-9",),
    parse_time: ("1h 30min", "50us", "2 days"),
    parse_times: ("5s,60s",),
    parse_time_or_auto: ("auto",),
    parse_size: ("64KiB", "4 GB"),
    parse_sizes: ("28,64K",),
    parse_bandwidth: ("2TB/s",),
    parse_hop_delay: ("5ms,intra-host=500us",),
    parse_start_skew: ("uniform:5s", "normal:2s:500ms", "ranks:7=20s,9=1s"),
    parse_groups: ("tp=8,pp=16,dp=32",),
    parse_injection: (
        *("rank=7:slow=10", "rank=7:corrupt=first", "rank=7:crash@5s", "root:kill"),
        *("worker=1:kill", "host=3:dead@5s", "link=0/8-15:loss=0.01", "link=0/store:cut@2s-9s"),
    ),
    remark_on_numbers: ("98,304", "96K"),
}
"""Each parser of the command line, with texts that it takes."""

RESULT = failure_result(
    "a rank was lost", spec=Spec(nranks=8, inject=(RankFault(rank=3, what="raise"),))
)
CLUSTER = (CHECKOUT / "profiles" / "clusters" / "ethernet-64.toml").read_text()
RUNS = '[[runs]]\nnp = [4, "98,304"]\nhop-delay = "5ms"\nsteps = 1\n'
FILES: dict[str, tuple[str, Callable[[str], object]]] = {
    "groups": (
        '{"tp": [[0, 1], [2, 3]], "dp": [[0, 2], [1, 3]]}',
        lambda name: check_groups(parse_groups(name), 4),
    ),
    "order": ("0 0 1 1\n", lambda name: read_rank_order(name, 4, find_cluster("ethernet-64", 4))),
    "names": ("0: a\n1: a\n2: b\n", lambda name: read_rank_order(name, 3, ETHERNET)),
    "cluster": (CLUSTER, lambda name: find_cluster(name, 8).costs()),
    "profile": (
        'n = { value = 1024, source = "its log" }\n[failures]\n'
        'count = { value = 9, source = "a" }\nobserved = { value = "60d", source = "a" }\n',
        load_profile,
    ),
    "sweep": (f"repeat = 2\n{RUNS}", read_sweep_file),
    "check": (f'{RUNS}[[gates]]\nexact = ["messages"]\nat-most = 9\n', read_check),
}
ETHERNET = find_cluster("ethernet-64", 64)

ODD = [
    *("", " ", "\n", "\r\n", "\0", "\t", ",", ";", ":", "=", "-", "[", "]", "{", "}", '"', "#"),
    *("\u00a0", "\ufeff", "²", "３", "−", "€", "\udc80", "nan", "inf", "1e999", "-1", "0.9", "K"),
    *("9" * 30, "9" * 5000, "[" * 3000, "null", "true", "1979-05-27", "e"),
]


@st.composite
def damaged(draw: st.DrawFn, text: str) -> str:
    """`text` with up to three parts cut out, repeated or replaced by something odd."""
    for _ in range(draw(st.integers(0, 3))):
        start = draw(st.integers(0, len(text)))
        end = draw(st.integers(start, min(len(text), start + 12)))
        text = text[:start] + draw(st.sampled_from([*ODD, text[start:end] * 2])) + text[end:]
    return text


def usage_error(parse: Callable[[Any], object], given: object) -> str | None:
    """Why `parse` does not take it. Anything but a UsageError fails the test."""
    try:
        parse(given)
    except UsageError as error:
        return str(error)
    return None


@pytest.mark.sampled
@pytest.mark.parametrize("parse", TYPED, ids=lambda parse: parse.__name__)
def test_valid_texts_parse_and_long_ones_fail_quickly(
    parse: Callable[[str], object],
) -> None:
    for text in TYPED[parse]:
        assert usage_error(parse, text) is None
        for long in (text * 1000, f"{text}," * 1000, "9" * 20_000, "1," * 5000):
            assert len(usage_error(parse, long) or "") < 1000


@settings(max_examples=100)
@given(st.sampled_from(list(TYPED)), st.data())
def test_damaged_arguments_give_short_usage_errors(
    parse: Callable[[str], object], data: st.DataObject
) -> None:
    typed = st.one_of(st.text(max_size=12), *map(damaged, TYPED[parse]))
    assert len(usage_error(parse, data.draw(typed)) or "") < 1000


@pytest.mark.parametrize("parse", TYPED, ids=lambda parse: parse.__name__)
def test_an_absurdly_long_value_gives_a_short_usage_error(parse: Callable[[str], object]) -> None:
    for long in ("[" * 3000, "[0, 1], " * 3000, "folder/" * 3000, "\udc80" * 3000):
        assert len(usage_error(parse, long) or "") < 1000


def test_a_shortened_error_keeps_its_option_and_its_advice() -> None:
    message = usage_error(parse_groups, "[" * 3000) or ""
    assert message.startswith("--groups [[[") and "[...[" in message
    assert message.endswith("as in tp=8,pp=16,dp=32, or a file")


def test_a_long_path_stays_whole_in_a_usage_error() -> None:
    path = "/".join(["a-folder-with-a-long-name"] * 30) + "/" + "x" * 200 + ".json"
    assert path in (usage_error(parse_groups, path) or "")


@pytest.fixture(scope="module")
def file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Where each example's file is."""
    return tmp_path_factory.mktemp("any") / "given.toml"


@pytest.mark.parametrize("kind", FILES)
def test_a_file_is_read_however_it_was_saved(file: Path, kind: str) -> None:
    text, read = FILES[kind]
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        for end in ("\n", "\r\n"):
            file.write_text(text.replace("\n", f" {end}{end}"), encoding=encoding, newline="")
            assert usage_error(read, str(file)) is None


@settings(max_examples=50)
@given(st.sampled_from(list(FILES)), st.data())
def test_damaged_files_give_short_usage_errors(file: Path, kind: str, data: st.DataObject) -> None:
    text, read = FILES[kind]
    file.write_text(data.draw(damaged(text)), errors="surrogateescape", newline="")
    assert len(usage_error(read, str(file)) or "") < 2000


@settings(max_examples=40)
@given(st.data())
def test_damaged_results_give_usage_errors(data: st.DataObject) -> None:
    text = to_json(RESULT).decode()
    given = data.draw(damaged(text)).encode(errors="surrogateescape")
    usage_error(lambda stored: render_full(build_report(from_json(stored))), given)
