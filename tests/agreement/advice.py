"""Checks the advice of a projection against the commands that it names."""

import shlex

import pytest

from emucoll.harness.cli.project import project as project_command
from emucoll.harness.runtime.simulation.run import run
from emucoll.harness.scaling.project.options import make_project_spec
from emucoll.harness.scaling.project.projection import project
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.spec.options.grids import expand_options


def parse_project(command: str) -> ProjectSpec:
    """Return the spec that the command line's own parser makes of `emucoll project …`."""
    options = project_command.make_context("project", shlex.split(command)[2:]).params
    fields = options.keys() & set(ProjectSpec.__struct_fields__)
    return make_project_spec({name: options[name] for name in fields})


def full_run_s(command: str) -> float:
    """Return the total of `emucoll run …`, all of whose options have a value."""
    words = shlex.split(command)[2:]
    pairs = zip(words[::2], words[1::2], strict=True)
    (spec,) = expand_options({flag.lstrip("-").replace("-", "_"): text for flag, text in pairs})
    result = run(spec)
    assert result.ok, result.error
    return result.total_s


def check_advice(options: str, expected: str) -> float:
    """Assert that a job gets the `expected` change, and that all its advice keeps its promise.
    Return the largest relative error of a promise.
    """
    result = project(parse_project(f"emucoll project {options} --draws 0"))
    assert any(expected in advice.change for advice in result.advice), result.advice
    savings_s = [advice.saves_s for advice in result.advice]
    assert savings_s == sorted(savings_s, reverse=True)
    projected_s = result.plans[0].total_s
    simulated_s = full_run_s(f"emucoll run --world virtual {options}")
    promised_s, saved_s = {}, {}
    for advice in filter(None, (*result.advice, result.advice_together)):
        assert advice.saves_s >= 0.01 * projected_s
        (changed,) = project(parse_project(advice.command), detailed=False).plans
        assert changed.total_s == pytest.approx(projected_s - advice.saves_s), advice
        promised_s[advice.change] = advice.saves_s
        saved_s[advice.change] = simulated_s - full_run_s(advice.check)
        print(
            f"{advice.change}: {advice.saves_s:.4f} s promised, {saved_s[advice.change]:.4f} saved"
        )
    assert saved_s == pytest.approx(promised_s, rel=0.1)
    return max(abs(saved_s[change] / promised_s[change] - 1) for change in promised_s)
