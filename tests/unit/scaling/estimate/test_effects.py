"""The proof that some statements do nothing but compute."""

import ast
from types import SimpleNamespace

import pytest

from emucoll.harness.scaling.estimate.child.effects import Effects, MayHaveEffects


def effects_of(statement: str, **values: object) -> Effects:
    [function] = ast.parse(f"def main(): {statement}").body
    assert isinstance(function, ast.FunctionDef)
    return Effects(function, function.body, values)


def test_reading_a_number_from_an_object_changes_nothing() -> None:
    effects = effects_of("peer = job.rank + 1", job=SimpleNamespace(rank=3))
    assert not (effects.changed or effects.changes_inputs or effects.mutable_inputs)


@pytest.mark.parametrize("statement", ["job.rank = 4", "job.rank += 1", "del job.rank"])
def test_changing_an_attribute_of_an_object_is_an_effect(statement: str) -> None:
    with pytest.raises(MayHaveEffects):
        effects_of(statement, job=SimpleNamespace(rank=3))


@pytest.mark.parametrize("attribute", ["leader", "anything_else"])
def test_a_computed_attribute_is_an_effect_and_is_not_evaluated(attribute: str) -> None:
    requests = []

    class RemoteSettings:
        @property
        def leader(self) -> int:
            requests.append("leader")
            return 0

        def __getattr__(self, name: str) -> int:
            requests.append(name)
            return 0

    with pytest.raises(MayHaveEffects):
        effects_of(f"peer = settings.{attribute}", settings=RemoteSettings())
    assert requests == []
