"""`emucoll check`: a change that scales worse is caught, one that does not is passed."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.cli.command import CHECKOUT, Commands, Ended, send
from tests.plan_files import plan_file

TUTORIAL = CHECKOUT / "examples" / "scale-check"
SMALL = """
[[runs]]
name = "small"
np = [5, 40]
formation = "treeboot:Tree"
allgather = "ring"
steps = 1
world = "virtual"
cluster = "ethernet-64"

[[gates]]
exact = ["messages", "bytes", "connections", "requests"]

[[gates]]
projection = "formation_s"
"""
Change = tuple[str, str]
PUBLISHED_TWICE = (
    "            successor = await",
    '            await store.set(b"%d" % rank.rank, b"again")\n            successor = await',
)


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The tutorial's, as whoever follows it has it, with a smaller check beside."""
    top = tmp_path_factory.mktemp("original") / "repository"
    shutil.copytree(TUTORIAL, top, ignore=shutil.ignore_patterns("__pycache__"))
    (top / "checks" / "small.toml").write_text(SMALL)
    git(top, "init", "-q", "-b", "main")
    git(top, "add", "-A")
    git(top, "commit", "-q", "-m", "a bootstrap")
    return top


@pytest.fixture
def repository(original: Path, tmp_path: Path) -> Path:
    """One of the test's own."""
    return Path(shutil.copytree(original, tmp_path / "repository"))


@pytest.fixture(scope="module")
def baseline(
    original: Path, emucoll_once: Commands, tmp_path_factory: pytest.TempPathFactory
) -> tuple[Ended, Path]:
    """How the small check's baseline was stored, and the folder that has it."""
    top = Path(shutil.copytree(original, tmp_path_factory.mktemp("stored") / "repository"))
    stored = emucoll_once("check", "checks/small.toml", "--update", cwd=top)
    return stored, top / "baselines"


def git(top: Path, *words: str) -> str:
    names = "-c", "user.name=one", "-c", "user.email=one@example.org"
    told = subprocess.run(["git", *names, *words], cwd=top, capture_output=True, text=True)
    assert told.returncode == 0, told.stderr
    return told.stdout


def changed(top: Path, before: str, after: str) -> None:
    file = top / "treeboot.py"
    text = file.read_text()
    assert before in text
    file.write_text(text.replace(before, after))


Checking = Callable[..., Ended]


@pytest.fixture
def check(emucoll: Commands, repository: Path) -> Checking:
    """The small check, there."""

    def run(*flags: object, file: str = "checks/small.toml", **popen: object) -> Ended:
        ended = emucoll("check", file, *flags, cwd=repository, **popen)
        assert len(git(repository, "worktree", "list").splitlines()) == 1
        return ended

    return run


def test_a_change_that_makes_more_work(check: Checking, repository: Path, tmp_path: Path) -> None:
    changed(repository, *PUBLISHED_TWICE)
    junit, markdown = tmp_path / "junit.xml", tmp_path / "check.md"
    flags = "--base", "main", "--json", "--junit", junit, "--markdown", markdown
    told = check(*flags, env={"GITHUB_ACTIONS": "true"})
    assert told.exit_code == 1
    document = told.document
    failed = {gate["metric"]: gate for gate in document["gates"] if gate["verdict"] == "fail"}
    assert {"ranks.messages", "ranks.bytes", "store.requests"} <= failed.keys()
    requests = failed["store.requests"]
    assert requests["candidate"] - requests["base"] == requests["nranks"]
    assert document["verdict"] == "fail"
    assert "dirty" in told.warnings
    suite = ElementTree.parse(junit).getroot()
    assert int(suite.attrib["failures"]) == len(failed) == len(suite.findall("*/failure"))
    assert int(suite.attrib["tests"]) == len(document["gates"]) == len(suite)
    assert "| store.requests | small |" in markdown.read_text()
    assert markdown.read_text().startswith(f"❌ **FAILED**: {told.error['what']}\n")
    assert told.error["next"] in markdown.read_text()
    # All gates have one cause, which is the changed line.
    [location] = {gate["location"] for gate in failed.values()}
    file, line = location.split(":")
    assert told.err.count("::error") == 1
    assert f"::error file={file},line={line},title=emucoll check::{location}" in told.err


@pytest.mark.ci
def test_a_change_without_more_work_passes(check: Checking, repository: Path) -> None:
    changed(repository, "beyond", "after")
    told = check("--base", "HEAD")
    assert told.exit_code == 0
    words = " ".join(told.out.decode().replace("#", "").split())
    assert "PASSED up to " in words and "All 10 gates passed." in words


@pytest.mark.full
def test_a_check_compares_with_a_stored_baseline(
    check: Checking, repository: Path, baseline: tuple[Ended, Path]
) -> None:
    refused = check("--json")
    assert refused.exit_code == 2
    assert "`emucoll check checks/small.toml --update`" in refused.error["evidence"]
    stored, folder = baseline
    assert stored.exit_code == 0
    assert (folder / "small.json").stat().st_size > 1000
    shutil.copytree(folder, repository / "baselines")
    assert check().exit_code == 0
    changed(repository, *PUBLISHED_TWICE)
    assert check().exit_code == 1
    with (repository / "checks" / "small.toml").open("a") as file:
        file.write('[[runs]]\nnp = 7\nformation = "tcpstore"\n')
    other = check("--json")
    assert "the baseline has no run '-np 7 --formation tcpstore'" in other.error["what"]


@pytest.mark.ci
def test_a_gate_that_the_baseline_lacks_is_refused(
    check: Checking, repository: Path, baseline: tuple[Ended, Path]
) -> None:
    shutil.copytree(baseline[1], repository / "baselines")
    with (repository / "checks" / "small.toml").open("a") as file:
        file.write('[[gates]]\nexact = "rounds"\n')
    told = check("--json")
    assert told.exit_code == 2
    assert "the baseline has no metric rounds" in told.error["what"]
    assert "The check file has changed" in told.error["evidence"]


@pytest.mark.full
@pytest.mark.parametrize("against", ["revision", pytest.param("baseline", marks=pytest.mark.full)])
def test_a_kind_of_work_that_the_base_lacks_fails_the_gate(
    check: Checking, repository: Path, against: str
) -> None:
    """Of none, any is more."""
    module = "from emucoll.formation.{} import {} as Ring\n\n\nclass Mine(Ring):\n    pass\n"
    (repository / "mine.py").write_text(module.format("nccl", "NcclRoot"))
    git(repository, "add", "mine.py")
    git(repository, "commit", "-qm", "through a root")
    file = repository / "checks" / "small.toml"
    file.write_text(SMALL.replace("treeboot:Tree", "mine:Mine"))
    assert against == "revision" or check("--update").exit_code == 0
    (repository / "mine.py").write_text(module.format("tcpstore", "TcpStoreRing"))
    told = check("--json", *(("--base", "HEAD") if against == "revision" else ()))
    assert told.exit_code == 1
    gates = {gate["metric"]: gate for gate in told.document["gates"]}
    requests = gates["store.requests"]
    assert (requests["verdict"], requests["base"]) == ("fail", 0)


@pytest.mark.full
def test_a_metric_that_the_baseline_lacks_is_not_compared(
    check: Checking, repository: Path, tmp_path: Path
) -> None:
    runs = SMALL.partition("[[gates]]")[0].replace("[5, 40]", "5")
    gate = '[[gates]]\nexact = "ranks.messages"\nat-most = 1\n'
    (repository / "checks" / "small.toml").write_text(runs + gate)
    assert check("--update").exit_code == 0
    junit, markdown = tmp_path / "junit.xml", tmp_path / "check.md"
    ended = check("--json", "--junit", junit, "--markdown", markdown)
    failed = ended.document["gates"][0]
    assert (failed["verdict"], failed["base"], failed["ratio"]) == ("fail", None, None)
    assert "| ranks.messages | small | 5 | - |" in markdown.read_text()
    assert "the base has" not in (junit.read_text() + ended.error["evidence"]).lower()


@pytest.mark.full
def test_a_renamed_phase_is_reported_as_missing_in_the_base(
    check: Checking, repository: Path
) -> None:
    """There is no comparing it, and noise has no part in that."""
    file = repository / "checks" / "small.toml"
    file.write_text(SMALL.replace('"formation_s"', '["formation_s", "*.mean_s"]'))
    changed(repository, '"bootstrap.connect"', '"bootstrap.dial"')
    told = check("--base", "HEAD", "--json")
    assert (told.exit_code, told.document["left_out"]) == (0, 1)
    assert "bootstrap.dial.mean_s of small" in told.warnings["new-metrics"]


@pytest.mark.full
def test_a_base_that_cannot_run(check: Checking, repository: Path) -> None:
    """Broken, it is no base; without what is new, nothing can be compared with it."""
    text = (repository / "treeboot.py").read_text()
    (repository / "treeboot.py").write_text("import nowhere\n")
    git(repository, "commit", "-qam", "broken")
    (repository / "treeboot.py").write_text(text)
    broken = check("--base", "HEAD", "--json")
    assert broken.exit_code == 2
    assert "No module named 'nowhere'" in broken.error["what"]
    git(repository, "rm", "-q", "--cached", "treeboot.py")
    git(repository, "commit", "-qm", "before there was one")
    told = check("--base", "HEAD", "--json")
    assert (told.exit_code, told.document["verdict"]) == (4, "inconclusive")
    assert {"new-runs", "dirty"} <= told.warnings.keys()


@pytest.mark.full
def test_a_renamed_module_does_not_hide_a_regression(check: Checking, repository: Path) -> None:
    changed(repository, *PUBLISHED_TWICE)
    git(repository, "mv", "treeboot.py", "renamed.py")
    runs = SMALL.replace("treeboot:", "renamed:").replace("[5, 40]", "5")
    file = repository / "checks" / "small.toml"
    file.write_text(runs)
    undecided = check("--base", "HEAD", "--json")
    assert (undecided.exit_code, undecided.document["verdict"]) == (4, "inconclusive")
    assert undecided.error["code"] == "nothing-to-compare"
    assert "nois" not in str(undecided.error)
    # Beside a run that both sides make, the same runs are only new.
    file.write_text(runs + '[[runs]]\nnp = 2\nworld = "virtual"\ncluster = "ethernet-64"\n')
    passed = check("--base", "HEAD", "--json")
    assert (passed.exit_code, "new-runs" in passed.warnings) == (0, True)


@pytest.mark.full
def test_runs_whose_files_the_base_lacks_are_skipped(check: Checking, repository: Path) -> None:
    (repository / "new.toml").write_text('extends = "ethernet-64"\n')
    (repository / "groups.json").write_text('{"tp": [[0, 1]]}')
    plan_file(repository)
    run = '[[runs]]\nnp = 8\nworld = "virtual"\n'
    (repository / "checks" / "small.toml").write_text(
        f'{SMALL}{run}cluster = "new.toml+hosts=8"\n'
        f'{run}cluster = "ethernet-64"\ngroups = "groups.json"\ngroup-init = "new"\n'
        f'{run}cluster = "h100-roce-16k"\nplan = "plan.toml"\n'
    )
    passed = check("--base", "HEAD", "--json")
    assert passed.exit_code == 0
    assert "3 of 5 runs" in passed.warnings["new-runs"]
    assert "groups.json, new.toml and plan.toml" in passed.warnings["new-runs"]
    # A file that the base has, but cannot use, is still an error.
    (repository / "new.toml").write_text("hosts = 0\n")
    git(repository, "add", "new.toml")
    git(repository, "commit", "-qm", "a broken cluster")
    (repository / "new.toml").write_text('extends = "ethernet-64"\n')
    assert "a run fails in the base" in check("--base", "HEAD", "--json").error["what"]


FORM_DOCSTRING = '        """Bring one rank into the ring."""\n'
TIMED = '[[runs]]\nnp = 4\nformation = "treeboot:Tree"\nsteps = 1\n[[gates]]\ntime = "total_s"\n'


def fails_second_time(folder: Path) -> str:
    """Return a line for the formation that raises in every run but the first."""
    (folder / "runs").mkdir(exist_ok=True)
    return f"        rank.rank or open({str(folder / 'runs' / 'has-run')!r}, 'x').close()\n"


@pytest.mark.full
def test_a_base_that_fails_in_a_later_repeat_is_rejected(
    check: Checking, repository: Path, tmp_path: Path
) -> None:
    """One pair of runs never decides a time gate, so the base is run a second time."""
    (repository / "checks" / "timed.toml").write_text(TIMED)
    changed(repository, FORM_DOCSTRING, FORM_DOCSTRING + fails_second_time(tmp_path))
    git(repository, "commit", "-qam", "fails when it is run again")
    changed(repository, fails_second_time(tmp_path), "")
    direct = {"EMUCOLL_DIRECT": str(tmp_path / "runs")}
    ended = check("--base", "HEAD", "--json", file="checks/timed.toml", env=direct)
    assert ended.exit_code == 2
    assert "a run fails in the base" in ended.error["what"]
    assert "FileExistsError" in str(ended.error)


@pytest.mark.full
def test_a_candidate_that_fails_in_a_later_repeat_fails(
    check: Checking, repository: Path, tmp_path: Path
) -> None:
    (repository / "checks" / "timed.toml").write_text(TIMED)
    changed(repository, FORM_DOCSTRING, FORM_DOCSTRING + fails_second_time(tmp_path))
    direct = {"EMUCOLL_DIRECT": str(tmp_path / "runs")}
    ended = check("--base", "HEAD", "--json", file="checks/timed.toml", env=direct)
    assert (ended.exit_code, "FileExistsError" in ended.error["evidence"]) == (1, True)


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("change", "what"),
    [
        (('["messages"', '["mesages"'), "gate 1: no metric is called 'mesages': did you mean 'm"),
        (("exact =", "exakt ="), "gate 1: unknown gate 'exakt': did you mean 'exact'?"),
        (("projection =", 'above-base = "3"\nprojection ='), "gate 2: above-base is '3': expected"),
        (("projection =", 'at-most = "3 pc"\nprojection ='), "gate 2: '3 pc': unknown unit"),
        (("projection =", 'of = "smal"\nprojection ='), "gate 2: no runs are named 'smal': did"),
        (("projection =", 'at-most = "n"\nlaw ='), "gate 2: a law gate needs runs of 5 sizes"),
        (("projection =", "time ="), "gate 2: a time gate needs runs that are measured"),
        (('["messages"', '["store.cpu_s"'), "gate 1: store.cpu_s is not a count. Put it in a"),
        (("np = [5, 40]", ""), "run 1: np is missing"),
        (("[[gates]]", "[[gate]]"), "unknown key 'gate': did you mean 'gates'?"),
        (('name = "small"', "step = 1"), "run 1: unknown key 'step': did you mean 'steps'?"),
    ],
)  # fmt: skip
def test_a_mistake_in_the_file(
    check: Checking, repository: Path, change: Change, what: str
) -> None:
    """Found before anything runs."""
    (repository / "checks" / "small.toml").write_text(SMALL.replace(*change))
    junit, markdown = repository / "junit.xml", repository / "check.md"
    told = check("--base", "HEAD", "--json", "--junit", junit, "--markdown", markdown)
    assert told.exit_code == 2
    assert f"checks/small.toml: {what}" in told.error["what"]
    (case,) = ElementTree.parse(junit).getroot()
    assert case[0].tag == "error"
    assert "time" not in ElementTree.parse(junit).getroot().attrib
    assert what in case[0].attrib["message"]
    assert markdown.read_text().startswith("❔ **UNCLEAR**: The change was not checked.")


@pytest.mark.full
def test_what_cannot_be_had(check: Checking, tmp_path: Path) -> None:
    for flags, what in (
        (("--base", "nowhere"), "there is no revision 'nowhere' here"),
        (("--base", "HEAD", "--update"), "--update saves a baseline and compares nothing"),
        (("--base", "HEAD", "--junit", tmp_path), "cannot write"),
    ):
        told = check(*flags, "--json")
        assert (told.exit_code, what in told.error["what"]) == (2, True), told.error


@pytest.mark.full
@pytest.mark.parametrize(("patch", "exit_code"), [("one-leader", 1), ("clearer-names", 0)])
def test_the_tutorial(check: Checking, repository: Path, patch: str, exit_code: int) -> None:
    git(repository, "apply", f"changes/{patch}.patch")
    told = check("--base", "main", file="checks/premerge.toml")
    assert told.exit_code == exit_code, told.out.decode()


@pytest.mark.full
def test_the_example_of_a_teams_own_tests_passes(repository: Path) -> None:
    """The plugin, as the tutorial has it."""
    told = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"],
        cwd=repository,
        env={**os.environ, "PYTHONDONTWRITEBYTECODE": "1"},
        capture_output=True,
        text=True,
    )
    assert told.returncode == 0, told.stdout
    assert "passed" in told.stdout


@pytest.mark.full
def test_an_interrupted_check_leaves_no_verdict(emucoll: Commands, repository: Path) -> None:
    junit = repository / "junit.xml"
    junit.write_text("all is well")
    command = "check", "checks/small.toml", "--base", "HEAD", "--junit", junit
    with emucoll.start(*command, cwd=repository) as running:
        running.until(lambda: "small" in running.err)
        send(running.process.pid, signal.SIGINT)
        assert running.end().exit_code == 130
    (case,) = ElementTree.parse(junit).getroot()
    assert "interrupted" in case[0].attrib["message"]
    assert len(git(repository, "worktree", "list").splitlines()) == 1
