"""The manual's examples run, and print what it shows."""

from pathlib import Path

import pytest

from tests.cli.command import Commands
from tests.documented import (
    CHECKOUT,
    PAGES,
    Example,
    examples_in,
    link_what_examples_use,
    stale_lines,
    with_stages,
)

WITH_EXAMPLES = [page for page in PAGES if examples_in(page.read_text())]


@pytest.mark.usefixtures("state")
@pytest.mark.parametrize("page", WITH_EXAMPLES, ids=lambda page: str(page.relative_to(CHECKOUT)))
def test_examples_print_what_the_page_shows(page: Path, emucoll: Commands, tmp_path: Path) -> None:
    folder = tmp_path / "working-folder"
    folder.mkdir()
    link_what_examples_use(folder)
    for example in examples_in(page.read_text()):
        start = emucoll.on_terminal if example.is_on_terminal else emucoll
        ended = start(*example.arguments, cwd=folder)
        output = ended.err + ended.out.decode()
        assert not stale_lines(example, output), f"{example.arguments} printed:\n{output}"


def test_only_words_count() -> None:
    shown = "…\n# formed 64 ranks\n#   in 1.5 s\n# and left nothing\n"
    printed = "# formed 4,096 ranks in\n#   17 s\n# and left a file\n"
    assert stale_lines(Example([], shown), printed) == ["# and left nothing"]


def test_the_table_of_stages_is_the_state_machines() -> None:
    text = (CHECKOUT / "docs" / "architecture.md").read_text()
    assert "|forming|" in text
    assert with_stages(text) == text
