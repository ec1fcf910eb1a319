"""Sweeps, comparisons, pages and the Python API with a user's program."""

import functools
import inspect
from pathlib import Path

import pytest

from emucoll import api
from emucoll.errors import UsageError
from emucoll.harness.cli.html_report.build import write_report
from emucoll.harness.report.progress import Silent
from emucoll.harness.report.text import render_full
from emucoll.harness.runtime.repeat import run_repeatedly
from emucoll.harness.runtime.report.build import build_report as run_report
from emucoll.harness.scaling.check.decide.gates import MetricSeries, Values, judge
from emucoll.harness.scaling.check.loader import read_check
from emucoll.harness.scaling.check.spec import Gate
from emucoll.harness.scaling.compare.report import build_report as comparison_report
from emucoll.harness.scaling.sweep.growth import fit_metric
from emucoll.harness.scaling.sweep.report import build_report as sweep_report
from tests.cli.command import Commands
from tests.cli.in_process import in_process
from tests.planted import startups
from tests.repositories import commit, write

VIRTUAL = {"world": "virtual", "cluster": "ethernet-64"}
RUNS = '[[runs]]\nprogram = "{}"\nnp = "4..64"\nworld = "virtual"\ncluster = "ethernet-64"\n'


def line_of(function: object, text: str) -> str:
    lines, first = inspect.getsourcelines(function)
    [offset] = [offset for offset, line in enumerate(lines) if text in line]
    return f"startups.py:{first + offset}"


def assert_no_word_of_rings(text: str) -> None:
    assert not {"formation", "formation_s", "ring", "formed", "blocks"} & set(text.split()), text


@pytest.mark.full
def test_a_sweep_names_the_line_that_grows(tmp_path: Path) -> None:
    specs = api.specs(np="4..64", program=[startups.neighbour, startups.everybody], **VIRTUAL)
    result = api.sweep(specs, tmp_path)
    fastest = {line.of.partition(":")[2]: line for line in reversed(result.lines)}
    assert (fastest["neighbour"].law, fastest["everybody"].law) == ("n", "n²")
    location = line_of(startups.everybody, "store.get")
    assert fastest["everybody"].location.endswith(location)
    # A `get` is two requests, WAIT and GET.
    assert fastest["everybody"].values == [2 * n * n for n in (4, 8, 16, 32, 64)]
    report = sweep_report(result)
    [growth] = [statement.text for statement in report.verdict if statement.label == "growth"]
    assert f"{location}, where the number of requests grows as n²" in growth
    assert_no_word_of_rings(render_full(report))
    assert api.sweep(specs, tmp_path, resume=True).lines == result.lines


def test_a_comparison_names_the_lines_that_differ() -> None:
    specs = api.specs(np=8, program=[startups.neighbour, startups.everybody], **VIRTUAL)
    result = api.compare(*map(api.run, specs))
    worst = result.lines[0]
    assert (worst.quantity, worst.candidate) == ("requests", 2 * 8 * 8)
    assert worst.location.endswith(line_of(startups.everybody, "store.get"))
    assert {line.operation for line in result.lines} == {"get"}, "both have the same `set`"
    assert_no_word_of_rings(render_full(comparison_report(result)))


@pytest.mark.ci
def test_counts_that_depend_on_timing_are_not_compared_as_exact() -> None:
    spec = api.spec(np=4, program=startups.polls, charge_cpu=True, **VIRTUAL)
    result = api.compare(api.run(spec), api.run(api.spec(np=4, program=startups.polls, **VIRTUAL)))
    [requests] = [row for row in result.rows if row.metric == "store.requests"]
    assert requests.verdict in ("noise", "same")
    assert "timing-dependent" in [warning.code for warning in result.warnings]


def test_the_page_of_a_repeated_run_has_the_calls(tmp_path: Path) -> None:
    spec = api.spec(np=4, program=startups.neighbour, out=tmp_path, record=True, **VIRTUAL)
    result = run_repeatedly(spec, repeat=2, warmup=0, progress=Silent())
    assert len(result.repeats) == 2
    assert_no_word_of_rings(render_full(run_report(result)))
    report = write_report(str(tmp_path))
    assert {"program", "path"} <= set(report.sections)
    page = Path(report.file).read_text()
    assert f"{line_of(startups.neighbour, 'store.get')} in neighbour" in page
    assert "blocks were wrong" not in page


def test_a_count_of_all_ranks_but_one_is_linear() -> None:
    sizes = (4, 8, 16, 32, 64)
    assert fit_metric("", "connections", "", {n: [n - 1] for n in sizes}).law == "n"
    gate = Gate(kind="law", metrics=("ranks.connections",), grows="n")
    for count, verdict in ((lambda n: n - 1, "pass"), (lambda n: n * (n - 1), "fail")):
        values = {n: Values([], [count(n)]) for n in sizes}
        assert judge(gate, MetricSeries("ranks.connections", "", "", values)).verdict == verdict


class Job:
    def start(self, store, rank, world_size):
        store.set("key", "value")


def nested():
    def main(store, rank, world_size):
        store.set("key", "value")

    return main


@pytest.mark.parametrize(
    ("program", "cause"),
    [
        (lambda store, rank, world_size: None, "a lambda"),
        (nested(), "inside a function"),
        (Job().start, "a method"),
        (functools.partial(startups.neighbour), "without a name"),
    ],
)
def test_a_function_that_workers_cannot_import_is_refused(program: object, cause: str) -> None:
    with pytest.raises(UsageError, match=cause):
        api.spec(np=2, program=program)


@pytest.mark.parametrize(
    ("rest", "cause"),
    [
        ('[[gates]]\nprojection = "formation_s"', "a run with --program has no formation_s"),
        ('charge-cpu = true\n[[gates]]\nprojection = "total_s"', "Put them in a time gate"),
    ],
)
def test_a_gate_that_cannot_apply_is_refused(tmp_path: Path, rest: str, cause: str) -> None:
    write(tmp_path, {"check.toml": RUNS.format("tests.planted.startups:neighbour") + rest})
    with pytest.raises(UsageError, match=cause):
        read_check(str(tmp_path / "check.toml"))


@pytest.mark.full
def test_check_names_the_line_in_an_imported_module(emucoll: Commands, tmp_path: Path) -> None:
    top = tmp_path / "repository"
    gates = '[[gates]]\nexact = "store.requests"\n[[gates]]\nlaw = "store.requests"\nat-most = "n"'
    steps = inspect.getsource(startups.neighbour)
    main = "from steps import neighbour as main\n"
    commit(
        top, {"mine.py": main, "steps.py": steps, "check.toml": RUNS.format("mine:main") + gates}
    )
    # The old lines move down, and the new one has the same operation as one of them.
    added = "    for peer in range(world_size):\n        store.get(f'address/{peer}')\n"
    write(top, {"steps.py": f"# A comment.\n{steps}{added}"})
    ended = emucoll("check", "check.toml", "--base", "main", "--json", cwd=top)
    assert ended.exit_code == 1
    failed = {gate["kind"]: gate for gate in ended.document["gates"] if gate["verdict"] == "fail"}
    assert (failed["exact"]["base"], failed["exact"]["candidate"]) == (3 * 64, 3 * 64 + 2 * 64**2)
    assert failed["exact"]["location"] == failed["law"]["location"] == "steps.py:6"


@pytest.mark.ci
def test_doctor_examines_virtual_time(emucoll: Commands) -> None:
    flags = ("--program", "tests.planted.startups:neighbour", "--world", "virtual", "--json")
    document = emucoll("doctor", "-np", 98_304, "--cluster", "h100-roce-98k", *flags).document
    assert (document["fits"], [limit["name"] for limit in document["limits"]]) == (True, ["memory"])
    assert (
        "64 GPUs" in emucoll("doctor", "-np", 65, "--cluster", "ethernet-64", *flags).error["what"]
    )


def test_project_says_what_takes_a_program() -> None:
    ended = in_process("project", "-np", 8, "--program", "mine:main", "--json")
    assert ended.exit_code == 2 and "emucoll profile --program" in ended.error["next"]
