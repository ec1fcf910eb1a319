"""Numbers, lists and ranks as people type them, and what a text could have meant otherwise."""

import re
from collections.abc import Callable

import pytest

from emucoll.errors import UsageError
from emucoll.harness.spec.numbers import (
    join_list,
    parse_count,
    parse_counts,
    parse_names,
    parse_number,
    parse_ranks,
    parse_share,
    remark_on_list,
    remark_on_number,
    remark_on_numbers,
)


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("98304", 98_304),
        ("98,304", 98_304),
        ("1,048,576", 1_048_576),
        ("98_304", 98_304),
        ("96K", 98_304),
        ("96 k", 98_304),
        ("1.5M", 1_572_864),
        ("1e5", 100_000),
        ("8.0", 8),
        ("-3", -3),
        (" +16 ", 16),
        ("９８３０４", 98_304),
        ("٩٦K", 98_304),
        ("\ufeff8\u200b", 8),
        ("\N{MINUS SIGN}8", -8),
    ],
)
def test_a_whole_number_however_it_is_typed(text: str, count: int) -> None:
    assert parse_count(text) == count


@pytest.mark.parametrize(
    ("parse", "text", "message"),
    [
        (parse_count, "many", "'many' is not a whole number: expected one such as 1024, 98,304"),
        (parse_count, "1.5", "'1.5' is not a whole number: it is 1.5"),
        (parse_count, "98.304", "a point separates decimals. Did you mean 98304"),
        (parse_count, "8 16", "not a whole number"),
        (parse_count, "9,83", "not a whole number"),
        (parse_count, "8s", "not a whole number"),
        (parse_count, "1e500", "is too large"),
        (parse_number, "nan", "'nan' is not a number"),
        (parse_number, "1e999", "is too large"),
        (parse_share, "90 %%", "is not a number"),
        (parse_counts, "8;16", "'8;16': expected whole numbers, as in 16384,98304"),
        (parse_counts, "", "'': expected whole numbers"),
        (parse_counts, "8,8.0", "8 is named twice"),
        (parse_counts, "8,08", "8 is named twice"),
        (parse_names, "a,", "'a,': expected names"),
        (parse_names, "a,b,a", "a is named twice"),
        (parse_ranks, "3,7-", "expected ranks and ranges of them"),
        (parse_ranks, "9-7", "9-7 is not a range"),
        (parse_ranks, "3,1-4", "rank 3 is named twice"),
        (parse_ranks, ",".join(f"{n}0000-{n}9999" for n in range(1, 200)), "expected at most"),
    ],
)
def test_invalid_numbers_are_usage_errors(
    parse: Callable[[str], object], text: str, message: str
) -> None:
    with pytest.raises(UsageError, match=re.escape(message)):
        parse(text)


def test_a_descending_series_is_not_blamed_on_its_numbers() -> None:
    with pytest.raises(UsageError, match=r"^'256\.\.16' is not a series"):
        parse_counts("8,256..16")


def test_a_rank_named_twice_among_very_many_is_found_at_once() -> None:
    ranges = ",".join(f"{n}0000-{n}9999" for n in range(1, 61))
    with pytest.raises(UsageError, match="rank 609999 is named twice"):
        parse_ranks(f"{ranges},609999")


def test_lists_and_shares() -> None:
    assert parse_counts(" 98304, 8,+16") == (98304, 8, 16)
    assert parse_counts("96K,1e5") == (98_304, 100_000)
    assert parse_names("ncclx, nccl-2.30.7") == ("ncclx", "nccl-2.30.7")
    assert parse_ranks("7 – 9, 3") == (3, 7, 8, 9)
    assert parse_share("90%") == parse_share("0.9") == 0.9


def test_a_comma_between_ranks_that_may_part_thousands_is_remarked_on() -> None:
    assert parse_ranks("98,304") == (98, 304)
    assert remark_on_list("98,304") == (
        "98,304 is read as 2 numbers, 98 and 304. If you meant 98304, leave the comma out."
    )
    assert "98 and 304" in (remark_on_list("8192,98,304") or "")


@pytest.mark.parametrize(
    ("text", "counts"),
    [
        ("98,304", (98_304,)),
        ("8192,65,536", (8192, 65_536)),
        ("4,194,304", (4_194_304,)),
        ("16,384", (16_384,)),
        ("512,16,384", (512, 16_384)),
        ("8, 16,384", (8, 16_384)),
        ("8,192, 16,384", (8192, 16_384)),
        ("24,576..98,304", (24_576, 49_152, 98_304)),
    ],
)
def test_a_round_number_with_commas_is_one_number(text: str, counts: tuple[int, ...]) -> None:
    assert parse_counts(text) == counts
    assert "put a space after it" in (remark_on_numbers(text) or "")


@pytest.mark.parametrize("text", ["8,192,98304", "16, 384", "64,512", "96,256", "24, 200"])
def test_other_commas_separate_numbers(text: str) -> None:
    assert parse_counts(text) == tuple(map(int, text.split(",")))


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("24,200", "24, 200"),
        ("4,500,300", "4, 500, 300"),
        ("131072,12,500", "12, 500"),
        ("98,304,196,608", "98, 304, 196, 608"),
    ],
)
def test_an_ambiguous_comma_is_refused(text: str, advice: str) -> None:
    with pytest.raises(UsageError, match=f"is ambiguous.*write '{advice}' for a list"):
        parse_counts(text)


@pytest.mark.parametrize("counts", [(8, 16), (50, 100), (98, 304), (16, 384), (8192, 98_304)])
def test_a_joined_list_is_read_as_it_was(counts: tuple[int, ...]) -> None:
    assert parse_counts(join_list(map(str, counts))) == counts


def test_no_number_of_a_list_begins_with_a_zero() -> None:
    assert parse_counts("8192,131,072") == (8192, 131_072)
    assert remark_on_list("100,000") == "100,000 is read as one number, 100000."


@pytest.mark.parametrize("text", ["128,256", "128,256,512,1024", "100,200,300", "8192,98304", "8"])
def test_a_list_that_is_meant_as_one_needs_no_remark(text: str) -> None:
    assert remark_on_list(text) is remark_on_numbers(text) is None


@pytest.mark.parametrize("text", ["7,17,37,79,163", "17,79,163", "900,300,70", "2..8,24,100"])
def test_a_sorted_list_needs_no_remark(text: str) -> None:
    assert remark_on_numbers(text) is None


def test_an_ambiguous_number_gets_a_remark() -> None:
    assert remark_on_number("100K") == "100K is read as 102,400, because K is 1,024."
    assert remark_on_number("98,304") == "98,304 is read as 98304."
    assert remark_on_numbers("8, 98K") == "98K is read as 100,352, because K is 1,024."
    assert remark_on_number("96K") is remark_on_numbers("16K..96K") is None
    assert remark_on_number("98304") is remark_on_number("1e5") is None
