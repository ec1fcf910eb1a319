"""The manual's quick examples run, and print what it shows."""

from pathlib import Path

import pytest

from tests.documented import (
    CHECKOUT,
    PAGES,
    Example,
    assert_current,
    examples_in,
    is_current,
)
from tests.screen import Screen

WITH_QUICK_EXAMPLES = [
    page for page in PAGES if any(not example.is_slow for example in examples_in(page.read_text()))
]
GUIDES = sorted((CHECKOUT / "docs" / "guides").glob("*.md"))


def name_of(page: Path) -> str:
    return str(page.relative_to(CHECKOUT))


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "page",
    [
        # That guide is the only quick test of the launchers.
        pytest.param(page, marks=() if page.stem == "use-several-hosts" else pytest.mark.ci)
        for page in WITH_QUICK_EXAMPLES
    ],
    ids=name_of,
)
def test_examples_print_what_the_page_shows(page: Path, tmp_path: Path) -> None:
    assert_current(page, tmp_path, with_slow=False)


@pytest.mark.parametrize("page", [CHECKOUT / "README.md", *GUIDES], ids=name_of)
def test_guides_show_whole_outputs(page: Path) -> None:
    examples = examples_in(page.read_text())
    assert examples
    assert [example.command for example in examples if example.is_excerpt] == []


@pytest.mark.parametrize(
    ("shown", "printed", "exit_code", "is_expected"),
    [
        ("# formed 64 ranks\n#   in 1.5 s\n", "# formed 4,096 ranks in\n#   17 ms\n", 0, True),
        ("formed 64 ranks\n", "formed 64 ranks\n", 1, False),
        ("formed 64 ranks\n", "formed 64 ranks\nand left a file\n", 0, False),
        ("formed 64 ranks\n…\n", "formed 64 ranks\nand left a file\n", 0, True),
        ("…\nand left nothing\n", "formed 64 ranks\nand left a file\n", 0, False),
    ],
)
def test_words_and_the_exit_code_are_compared(
    shown: str, printed: str, exit_code: int, is_expected: bool
) -> None:
    assert is_current(Example("emucoll run", shown), Screen(printed, exit_code)) == is_expected
