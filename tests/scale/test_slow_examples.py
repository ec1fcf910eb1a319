"""The manual's slow examples run, and print what it shows."""

from pathlib import Path

import pytest

from tests.documented import CHECKOUT, PAGES, assert_current, examples_in

pytestmark = [pytest.mark.full, pytest.mark.timeout(1800)]
NEEDS_WHOLE_MACHINE = CHECKOUT / "docs/guides/test-your-recovery-code.md"
"""Its search has a budget in wall time, which other tests would use up."""
WITH_SLOW_EXAMPLES = [
    pytest.param(page, marks=[pytest.mark.alone] if page == NEEDS_WHOLE_MACHINE else [])
    for page in PAGES
    if page != CHECKOUT / "README.md"  # tests/install runs its examples
    and any(example.is_slow for example in examples_in(page.read_text()))
]


@pytest.mark.parametrize(
    "page", WITH_SLOW_EXAMPLES, ids=lambda page: str(page.relative_to(CHECKOUT))
)
def test_all_examples_print_what_the_page_shows(page: Path, tmp_path: Path) -> None:
    assert_current(page, tmp_path, with_slow=True)
