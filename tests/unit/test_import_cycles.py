"""What ranks run has no import cycle, not even under TYPE_CHECKING or inside a function."""

from collections import defaultdict
from graphlib import TopologicalSorter

import grimp
import pytest


@pytest.mark.parametrize("depth", [2, None], ids=["folders", "modules"])
def test_there_is_no_cycle_outside_the_harness(depth: int | None) -> None:
    graph = grimp.build_graph("emucoll", cache_dir=None)
    imports: dict[str, set[str]] = defaultdict(set)
    for module in graph.modules:
        if module.startswith("emucoll.harness"):
            continue
        for imported in graph.find_modules_directly_imported_by(module):
            source, target = (".".join(name.split(".")[:depth]) for name in (module, imported))
            if source != target:
                imports[source].add(target)
    TopologicalSorter(imports).prepare()  # raises CycleError, which names the cycle
