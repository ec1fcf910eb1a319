"""Runs are kept with their commits, listed, drawn, and laid beside each other."""

import subprocess
from pathlib import Path

import pytest

from emucoll import api
from emucoll.harness.scaling.history import store
from tests.cli.command import CHECKOUT, Commands

RUN = ("run", "-np", 4, "--world", "virtual", "--cluster", "h100-roce-98k")


def commit(folder: Path, source: str, subject: str) -> str:
    """Commit `source` as the module lib.mine, in a repository of its own, and return the hash."""
    (folder / "lib").mkdir(exist_ok=True)
    (folder / "lib" / "mine.py").write_text(source)
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@localhost"]
    for words in (
        ["init", "-q"],
        ["add", "mine.py"],
        ["commit", "-qm", subject],
        ["rev-parse", "HEAD"],
    ):
        printed = subprocess.check_output([*git, *words], cwd=folder / "lib", text=True)
    return printed.strip()


@pytest.mark.ci
def test_history_follows_a_metric_over_commits(
    emucoll: Commands, state: Path, tmp_path: Path
) -> None:
    def run() -> None:
        assert emucoll(*RUN, "--formation", "lib.mine:Backward", cwd=tmp_path).exit_code == 0

    source = (CHECKOUT / "examples" / "backward.py").read_text()
    first = commit(tmp_path, source, "first")
    run()
    run()
    second = commit(
        tmp_path, source.replace("store.close()", "await store.add(b'n', 1)"), "<img>\x1b"
    )
    run()
    (tmp_path / "lib" / "mine.py").write_text(source)
    run()
    [series] = emucoll("history", "store.requests", "--json").document["series"]
    assert [
        (each["commit"]["hash"], each["commit"]["is_dirty"], len(each["runs"]), each["value"])
        for each in series["points"]
    ] == [(first, False, 2, 20), (second, False, 1, 24), (second, True, 1, 20)]
    drawn = emucoll("history", "store.requests", "--out", tmp_path / "page.html").out.decode()
    assert "+20%" in drawn and "simulated" in drawn and "\x1b" not in drawn
    words = " ".join(drawn.replace("#", "").split())
    assert f"store.requests is 20 at {second[:7]}+. It was 24 at {second[:7]}." in words
    assert "&lt;img&gt;" in (tmp_path / "page.html").read_text()
    assert "'store.requests'" in emucoll("history", "store.request").err
    (state / "runs" / series["points"][1]["runs"][0] / "result.json").write_text("{")
    assert "damaged" in emucoll("history", "--json").warnings


@pytest.mark.ci
def test_sweeps_are_listed_first_and_not_kept(
    emucoll: Commands, state: Path, tmp_path: Path
) -> None:
    emucoll(*RUN, "--start-skew", "ranks:1=1s", cwd=tmp_path)
    emucoll(*RUN, "--inject", "rank=1:raise", cwd=tmp_path)
    emucoll("sweep", *RUN[1:], cwd=tmp_path)
    listed = emucoll("runs", "--json", cwd=tmp_path).document
    good, failed = listed["history"]
    assert (len(listed["runs"]), good["ok"], failed["ok"], good["commit"]) == (1, True, False, None)
    text = emucoll("runs", cwd=tmp_path).out
    assert text.startswith(emucoll("runs", "--in", "out/sweep", cwd=tmp_path).out)
    assert good["id"].encode() in text
    assert b"0 OK" in emucoll("show", good["id"][:6], cwd=tmp_path).out
    assert b"FAILED" in emucoll("show", "last", cwd=tmp_path).out
    assert f"run {good['id']}".encode() in emucoll("history").out
    (state / "runs" / good["id"] / "entry.json").write_text("{")
    assert f"left out: {good['id']}".encode() in emucoll("runs", cwd=tmp_path).out
    assert b"0 OK" in emucoll("show", good["id"], cwd=tmp_path).out
    both = emucoll("report", good["id"], "last", "--json").document
    assert both["sections"] == ["verdict", "differences", "time", "counts"]
    refused = emucoll("report", "last", "out/sweep", "--json", cwd=tmp_path)
    assert "two single runs" in refused.error["what"]


def test_it_is_bounded(state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    result = api.run(api.spec(np=2, world="virtual", cluster="h100-roce-98k"))
    assert not state.exists(), "the Python interface keeps nothing"
    (state / "runs" / "deadbeef").mkdir(parents=True)
    history = store.History()
    ids = [history.add(result, None, max_runs=3) for _ in range(5)]
    assert [each.id for each in history.entries()] == ids[2:]
    monkeypatch.setattr(store, "MAX_BYTES", 1)
    newest = history.add(result, None, max_runs=3)
    assert {each.name for each in (state / "runs").iterdir()} == {newest, "deadbeef"}


@pytest.mark.parametrize(
    ("variable", "value", "warnings"),
    [
        ("EMUCOLL_HISTORY", " Off", 0),
        ("EMUCOLL_HISTORY", "perhaps", 1),
        ("EMUCOLL_STATE", "/proc/x", 1),
    ],
)
def test_a_run_goes_on_without(
    emucoll: Commands,
    state: Path,
    monkeypatch: pytest.MonkeyPatch,
    variable: str,
    value: str,
    warnings: int,
) -> None:
    monkeypatch.setenv(variable, value)
    ended = emucoll(*RUN, "--repeat", 2, "--json")
    assert (ended.exit_code, ended.err.count("WARNING history"), ended.warnings) == (
        0,
        warnings,
        {},
    )
    assert not state.exists()
