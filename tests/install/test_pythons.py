"""Runs under other Pythons the tests that depend most on the release. The private layer of files
replaces functions of the standard library, and a profile watches the interpreter's frames.
"""

import os
import subprocess
import sysconfig
import tomllib
from pathlib import Path

import pytest

from tests.installed import CHECKOUT
from tests.interop.fetch import FetchError, fetch_python

pytestmark = [pytest.mark.full, pytest.mark.timeout(1800)]

PYTHONS = ("3.14", "3.15")
LAYER_TESTS = (
    "tests/unit/runtime/layer",
    "tests/unit/programs/test_endings.py",
    "tests/unit/programs/test_files.py",
)
PROFILE_TESTS = (
    "tests/unit/scaling/profile/test_causes.py",
    "tests/unit/scaling/estimate/test_cpu_sampler.py",
    "tests/unit/scaling/profile/test_large_jobs.py",
    "tests/unit/scaling/profile/test_target.py",
)
MEASURING_TESTS = (*PROFILE_TESTS, "tests/unit/scaling/estimate/test_sampled_run.py")
USERS_CODE_TESTS = (
    "tests/interop/test_script_files.py",
    "tests/interop/test_script_native.py",
    "tests/unit/sharing",
    "tests/unit/programs/test_like_cpython.py",
    "tests/unit/scaling/check/test_reach.py",
    "tests/cli/test_own_state.py",
    "tests/cli/test_check_order.py",
)
PROJECT = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())["project"]
REQUIREMENTS = (*PROJECT["dependencies"], "hypothesis", "pytest", "pytest-timeout")
"""emucoll itself comes from the checkout, so that all checkouts can share an environment."""


@pytest.mark.parametrize("tests", LAYER_TESTS)
@pytest.mark.parametrize("version", PYTHONS)
def test_the_layer_works_under(version: str, tests: str, tmp_path: Path) -> None:
    assert_tests_pass(version, "", tmp_path, tests)


@pytest.mark.parametrize("tests", PROFILE_TESTS)
@pytest.mark.parametrize("version", PYTHONS)
def test_profiles_name_the_same_lines_under(version: str, tests: str, tmp_path: Path) -> None:
    assert_tests_pass(version, "not full and not alone", tmp_path, tests)


@pytest.mark.alone
@pytest.mark.parametrize("version", PYTHONS)
def test_profiles_measure_the_same_times_under(version: str, tmp_path: Path) -> None:
    assert_tests_pass(version, "not full and alone", tmp_path, *MEASURING_TESTS)


@pytest.mark.parametrize("tests", USERS_CODE_TESTS)
@pytest.mark.parametrize("version", PYTHONS)
def test_users_code_is_run_and_checked_alike_under(
    version: str, tests: str, tmp_path: Path
) -> None:
    assert_tests_pass(version, "not full", tmp_path, tests)


def assert_tests_pass(version: str, markers: str, tmp_path: Path, *tests: str) -> None:
    if version == sysconfig.get_python_version():
        pytest.skip(f"the tests themselves run under Python {version}")
    try:
        python = fetch_python(version, REQUIREMENTS)
    except FetchError as error:
        pytest.skip(str(error))
    environment = os.environ | {"PYTHONPATH": str(CHECKOUT)}
    environment.pop("EMUCOLL_TEST_TORCH", None)  # that one is for this Python
    options = ("-m", markers, "-p", "no:cacheprovider", "--basetemp", tmp_path / "tests")
    done = subprocess.run(
        [python, "-m", "pytest", *options, *tests],
        cwd=CHECKOUT,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert done.returncode == 0, done.stdout
    # A test is skipped if it cannot get PyTorch, for example. That must not look like a pass.
    skipped = [line for line in done.stdout.splitlines() if line.startswith("SKIPPED")]
    if skipped:
        pytest.skip("\n".join(["no test has failed, but not all have run:", *skipped]))
