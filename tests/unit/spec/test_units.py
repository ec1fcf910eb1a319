import re
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from emucoll.errors import UsageError
from emucoll.harness.spec.skew import LateRanks, format_skew
from emucoll.harness.spec.suggestions import suggest_name, unknown_name_error
from emucoll.harness.spec.units import (
    SIZE_UNITS,
    TIME_UNITS,
    parse_bandwidth,
    parse_size,
    parse_start_skew,
    parse_time,
    parse_time_or_auto,
)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("50us", 50e-6),
        ("50µs", 50e-6),
        ("5ms", 0.005),
        ("10s", 10.0),
        ("5min", 300.0),
        ("1h", 3600.0),
        ("3ns", 3e-9),
        ("2.5", 2.5),
        (" 7 s ", 7.0),
        ("1e-3", 0.001),
        ("1E3ms", 1.0),
        (".5min", 30.0),
        ("+4", 4.0),
        ("0", 0.0),
        ("-0", 0.0),
        ("5m", 300.0),
        ("5sec", 5.0),
        ("2 days", 172_800.0),
        ("60d", 5_184_000.0),
        ("1h 30min", 5400.0),
        ("5MS", 0.005),
        ("5\u00a0min", 300.0),
        ("５ｓ", 5.0),
        ("1,500ms", 1.5),
    ],
)
def test_a_time_is_the_nearest_float_to_what_was_written(text: str, seconds: float) -> None:
    assert parse_time(text) == seconds


@pytest.mark.parametrize(
    ("text", "size_bytes"),
    [
        ("28", 28),
        ("0", 0),
        ("64KiB", 65536),
        ("64 KiB", 65536),
        ("1MiB", 2**20),
        ("4GB", 4 * 10**9),
        ("4GiB", 4 * 2**30),
        ("3kB", 3000),
        ("3KB", 3000),
        ("17B", 17),
        ("1.5KiB", 1536),
        ("0.3kB", 300),
        ("1e6", 10**6),
        ("1TiB", 2**40),
        ("64K", 65536),
        ("1m", 2**20),
        ("64kib", 65536),
        ("4 gb", 4 * 10**9),
        ("1,024 bytes", 1024),
        ("9223372036854775807", 2**63 - 1),
    ],
)
def test_a_size_is_exact(text: str, size_bytes: int) -> None:
    assert parse_size(text) == size_bytes


RUBBISH = [
    "",
    " ",
    "s",
    "ten",
    "nan",
    "inf",
    "-inf",
    "1..2",
    "1 2",
    "5 m s",
    "0x10",
    "1_0",
    "1e9999",
    "1e999999999",
    "3²",
    "1\n2",
    "9" * 100,
    "5ms5",
    "1,5",
]


@pytest.mark.parametrize(
    "text", [*RUBBISH, "1KiB", "1h30", "30min 1h", "1h -5s", "-1", "-5ms", "1e999h"]
)
def test_invalid_time_error_shows_examples(text: str) -> None:
    with pytest.raises(UsageError, match="10s"):
        parse_time(text)


@pytest.mark.parametrize(
    "text",
    [
        *RUBBISH,
        "5ms",
        "1KiB 5B",
        "1.5",
        "0.1KiB",
        "-1",
        "-4GB",
        "1e19",
        "9000000TiB",
    ],
)
def test_invalid_size_error_shows_examples(text: str) -> None:
    with pytest.raises(UsageError, match="64KiB"):
        parse_size(text)


def test_an_unknown_unit_is_named_with_all_there_are() -> None:
    with pytest.raises(UsageError, match=r"'5y': unknown unit 'y'.*us, ms, s, min, h, d"):
        parse_time("5y")
    with pytest.raises(UsageError, match=r"'1EiB': unknown unit 'EiB'.*kB.*KiB"):
        parse_size("1EiB")


def test_bits_are_not_taken_for_bytes() -> None:
    with pytest.raises(UsageError, match="Gb are bits: expected bytes, as in 4GB"):
        parse_size("4Gb")
    with pytest.raises(UsageError, match="a lowercase b could mean bits"):
        parse_bandwidth("400gb/s")


def test_a_negative_value_is_called_negative() -> None:
    with pytest.raises(UsageError, match="negative"):
        parse_time("-5ms")
    with pytest.raises(UsageError, match="negative"):
        parse_size("-5")


@given(st.integers(0, 2**63 - 1), st.sampled_from(sorted(SIZE_UNITS)))
def test_a_whole_number_of_any_unit_is_exact_or_too_large(number: int, unit: str) -> None:
    size = number * int(SIZE_UNITS[unit])
    if size < 2**63:
        assert parse_size(f"{number}{unit}") == size
    else:
        with pytest.raises(UsageError, match="more than"):
            parse_size(f"{number}{unit}")


@given(st.integers(0, 10**12), st.sampled_from(sorted(TIME_UNITS)))
def test_a_whole_number_of_any_unit_of_time_is_rounded_once(number: int, unit: str) -> None:
    seconds = TIME_UNITS[unit] * number
    assert parse_time(f"{number}{unit}") == seconds.numerator / seconds.denominator


NAMES = ["tcpstore", "nccl-root"]


@pytest.mark.parametrize(
    ("name", "near"), [("tcpstor", "tcpstore"), ("TCPStore", "tcpstore"), ("ncclroot", "nccl-root")]
)
def test_the_nearest_name_is_suggested_and_all_are_listed(name: str, near: str) -> None:
    assert suggest_name(name, NAMES) == f"did you mean '{near}'? (there are: nccl-root, tcpstore)"


def test_nothing_is_suggested_where_nothing_comes_near() -> None:
    assert suggest_name("zzz", NAMES) == "(there are: nccl-root, tcpstore)"
    assert suggest_name("zzz", []) == "(there are none)"


def test_a_suffix_is_suggested_with_the_name() -> None:
    assert "'nccl-root+more'?" in suggest_name("nccl-rot+mor", NAMES, "+more")
    assert suggest_name("nccl-rot", NAMES, "+more").endswith("tcpstore, some with +more)")


def test_a_name_in_capitals_is_suggested_as_it_is_spelt() -> None:
    assert "'Ring'" in suggest_name("ring", ["Ring", "Bruck"])


def test_the_error_for_an_unknown_name_says_what_it_was_looked_up_as() -> None:
    error = unknown_name_error("formation", "tcpstor", NAMES)
    assert isinstance(error, UsageError)
    assert str(error).startswith("no formation is called 'tcpstor': did you mean 'tcpstore'?")


def test_bandwidths_and_auto() -> None:
    assert parse_bandwidth("2TB/s") == parse_bandwidth("2000GB / s") == 2 * 10**12
    assert (parse_time_or_auto("auto"), parse_time_or_auto("5min")) == ("auto", 300.0)


@pytest.mark.parametrize(
    ("parse", "text", "message"),
    [
        (parse_bandwidth, "2TB", "expected bytes per second"),
        (parse_bandwidth, "2TB/min", "expected bytes per second"),
        (parse_bandwidth, "TB/s", "'TB' is not a size"),
        (parse_time_or_auto, "best", "'best' is not a time"),
    ],
)
def test_invalid_values_are_usage_errors(
    parse: Callable[[str], object], text: str, message: str
) -> None:
    with pytest.raises(UsageError, match=re.escape(message)):
        parse(text)


def test_a_range_of_ranks_can_start_late() -> None:
    skew = parse_start_skew("ranks:0-2=90,100-101=1s,9=1s")
    assert skew == LateRanks(late_s={0: 90, 1: 90, 2: 90, 100: 1, 101: 1, 9: 1})
    assert format_skew(skew) == "ranks:0-2=90s,100-101=1s,9=1s"
    for text, why in (("ranks:0-7=1s,7=2s", "named twice"), ("ranks:7-0=1s", "not a range")):
        with pytest.raises(UsageError, match=why):
            parse_start_skew(text)
