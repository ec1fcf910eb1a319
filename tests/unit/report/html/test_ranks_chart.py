"""The legend of the heat map of ranks over time."""

from emucoll.harness.report.model import Legend, Section
from emucoll.harness.runtime.report.ranks_chart import ranks_section
from tests.unit.results.analysis.test_heatmap import NAMES, recorded


def test_the_legend_leaves_out_a_phase_that_is_too_short_to_be_seen() -> None:
    recording = recorded((0, 1, 2.0, 2.000001), (0, 0, 0.0, 6.0), (0, 2, 6.0, 8.0))
    section = ranks_section(None, recording, dict.fromkeys(NAMES, "red"), "emucoll run")
    assert isinstance(section, Section)
    [legend] = [block for block in section.blocks if isinstance(block, Legend)]
    assert [name for name, _ in legend.entries if name in NAMES] == ["outer", "after"]
