"""Every failure has a stable `error.code`, by which scripts and `check` recognize it."""

import ast
import json
import re
import shlex
from pathlib import Path

import pytest

from emucoll import api
from emucoll.errors import ErrorCode
from emucoll.harness.results.codec import from_json, to_json
from emucoll.harness.results.failures import failure_result
from emucoll.harness.scaling.check.decide.small_runs import lacks_feature
from tests.cli.command import Commands
from tests.cli.in_process import in_process
from tests.installed import CHECKOUT

VIRTUAL = "--world virtual --cluster ethernet-64"
USERS_MODULE = """
import os

def forks(store, rank, world_size):
    os.fork()

def raises(store, rank, world_size):
    raise ValueError("no")
"""


@pytest.mark.parametrize(
    ("arguments", "exit_code", "code"),
    [
        ("run -np many", 2, "invalid-input"),
        ("run -np 8 --no-such-option", 2, "unknown-option"),
        ("project --program mine:main", 2, "unknown-option"),
        ("run -np 8 --formation tcpstore --inject root:kill", 2, "unsupported-option"),
        ("run -np 8 --plan nope", 2, "unknown-plan"),
        ("sweep -np 8 --plan nope", 2, "unknown-plan"),
        ("project -np 8 --plan nope --cluster ethernet-64", 2, "unknown-plan"),
        ("run -np 8 --formation nope", 2, "unknown-formation"),
        ("run -np 8 --allgather nope", 2, "unknown-allgather"),
        ("run -np 8 --world virtual --cluster nope", 2, "unknown-cluster"),
        ("gallery nope", 2, "unknown-name"),
        (f"run -np 8 {VIRTUAL} --inject rank=3:raise", 1, "rank-raised"),
        (f"run -np 8 {VIRTUAL} --inject rank=3:corrupt=first", 1, "wrong-data"),
        (f"run -np 8 {VIRTUAL} --inject rank=3:never-start", 3, "hang"),
        (f"run -np 64 --plan pytorch-2.13 {VIRTUAL}+nofile=50", 3, "limit-reached"),
    ],
)
def test_a_failure_has_its_code(arguments: str, exit_code: int, code: str, tmp_path: Path) -> None:
    ended = in_process(*shlex.split(arguments), "--json", cwd=tmp_path)
    assert (ended.exit_code, ended.error["code"]) == (exit_code, code), ended.error


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("program", "code"),
    [
        ("absent:main", "unknown-module"),
        ("mine:absent", "unknown-attribute"),
        ("absent_user:main", "import-failed"),
        ("mine:raises", "rank-raised"),
        ("mine:forks", "not-emulated"),
    ],
)
def test_a_failure_of_a_users_program_has_its_code(
    program: str, code: str, emucoll: Commands, tmp_path: Path
) -> None:
    (tmp_path / "mine.py").write_text(USERS_MODULE)
    (tmp_path / "absent_user.py").write_text("import absent\n")
    arguments = ("run", "-np", 2, "--program", program, *VIRTUAL.split(), "--json")
    assert emucoll(*arguments, cwd=tmp_path).error["code"] == code


def test_an_exception_of_the_api_has_the_code() -> None:
    with pytest.raises(api.UsageError) as raised:
        api.run(api.spec(np=8, plan="nope"))
    assert raised.value.error_code == "unknown-plan"


def test_the_source_gives_every_error_a_code() -> None:
    """The field has a default only so that results without it can be read."""
    has_code = {
        f"{file}:{node.lineno}": any(keyword.arg == "code" for keyword in node.keywords)
        for file in (CHECKOUT / "harness").rglob("*.py")
        if "RunError(" in (source := file.read_text())
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call) and getattr(node.func, "id", None) == "RunError"
    }
    assert has_code
    assert [place for place, is_given in has_code.items() if not is_given] == []


def test_the_manual_explains_every_code() -> None:
    page = (CHECKOUT / "docs/reference/output.md").read_text()
    section = page.partition("## Error codes")[2].partition("\n## ")[0]
    assert re.findall(r"^\| `(.+?)` \|", section, re.MULTILINE) == list(ErrorCode)


def test_results_of_other_releases_open_without_a_known_code() -> None:
    released = from_json((CHECKOUT / "tests/released/98e21c2/failed/result.json").read_bytes())
    assert released.error.code is None
    newer = json.loads(to_json(released))
    newer["error"]["code"] = "of-a-later-release"
    assert from_json(json.dumps(newer).encode()).error.code == "of-a-later-release"


@pytest.mark.parametrize(
    ("code", "what", "is_lacking"),
    [
        ("unknown-formation", "in any words", True),
        ("import-failed", "importing it failed: ValueError: the table has no rows", False),
    ],
)
def test_check_tells_a_missing_feature_from_a_broken_base(
    code: str, what: str, is_lacking: bool
) -> None:
    document = json.loads(to_json(failure_result(what)))
    document["error"]["code"] = code
    assert lacks_feature(from_json(json.dumps(document).encode())) is is_lacking
