"""With sharing forced, generated programs say, return and raise what Python alone lets them."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from emucoll.sharing import effects, reuse, shapes, uses
from tests.unit.sharing.generated import generate
from tests.unit.sharing.ranks import run_plainly, run_sharing

SEEDS = range(150)


def differs(seed: int, folder: Path) -> bool:
    source = generate(seed)
    return run_sharing(source, folder).said != run_plainly(source)


def assert_sharing_is_invisible(seeds: range, tmp_path: Path) -> None:
    sharing = 0
    for seed in seeds:
        shared = run_sharing(source := generate(seed), tmp_path)
        assert shared.said == run_plainly(source), f"seed {seed}:\n{source}"
        sharing += any(line.startswith("t") and " = " in line for line in shared.lines)
    assert sharing > len(seeds) / 4, "too few programs have shared a table"


def test_sharing_is_invisible(tmp_path: Path) -> None:
    """This is the first sample of the study `shared-results`."""
    assert_sharing_is_invisible(SEEDS, tmp_path)


def forget_globals(original: Callable[..., None]) -> Callable[..., None]:
    def read(inputs: effects.Inputs, reads: Any, namespace: Any) -> None:
        original(inputs, reads, namespace._replace(local={**namespace.local, "FACTOR": None}))

    return read


def forget_own_objects(original: Callable[..., None]) -> Callable[..., None]:
    return lambda self, results, inputs, *more: original(
        self, results, _without_mutables(inputs), *more
    )


def _without_mutables(inputs: effects.Inputs) -> effects.Inputs:
    inputs.mutables.clear()
    return inputs


FAULTS: dict[str, tuple[object, str, Callable[[Any], object]]] = {
    "no use is looked at": (reuse, "prove_unchanged", lambda _: lambda *_: False),
    "a copy counts as deep": (uses._Flow, "_container", lambda _: lambda *_: set()),
    "an argument is not followed": (uses._Flow, "_bind", lambda _: lambda *_: None),
    "a return is not followed": (uses._Flow, "return_from", lambda _: lambda *_: None),
    "a changed input goes unnoticed": (effects.Inputs, "are_unchanged", lambda _: lambda _: True),
    "a callee's global is not in the key": (effects.Inputs, "read", forget_globals),
    "a result may hold a rank's own object": (shapes.Description, "__init__", forget_own_objects),
}


@pytest.mark.full
@pytest.mark.parametrize("fault", FAULTS)
def test_the_programs_reveal_a_fault_in_the_proof(
    fault: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner, name, break_it = FAULTS[fault]
    monkeypatch.setattr(owner, name, break_it(getattr(owner, name)))
    assert any(differs(seed, tmp_path) for seed in SEEDS)
