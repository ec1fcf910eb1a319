"""`calibrate --from-logs` reads what a real NCCL of 16 ranks has logged. Expected values are taken
from the logs by regular expressions.
"""

import re
from pathlib import Path
from statistics import fmean

import pytest

from tests.cli.command import Commands
from tests.cli.conftest import emucoll as emucoll
from tests.interop.test_library_run import run

pytestmark = [pytest.mark.full, pytest.mark.timeout(900)]


def test_the_logs_of_sixteen_real_ranks_calibrate_a_cluster(
    emucoll: Commands, tmp_path: Path
) -> None:
    library = run(emucoll, "-np", 16, "--out", tmp_path / "job")["library"]
    logs, out = tmp_path / "job" / "nccl-logs", tmp_path / "mine.toml"
    ended = emucoll("calibrate", "--from-logs", logs, "--out", out, "--json")
    assert ended.exit_code == 0, ended.error
    values = {value["name"]: value for value in ended.document["values"]}
    assert library["version"].startswith(values["nccl.version"]["text"])
    assert values["nccl.channels"]["value"] == library["channels"]
    assert (values["gpus_per_host"]["value"], values["nccl.logged_ranks"]["value"]) == (8, 16)
    text = "".join(log.read_text() for log in logs.iterdir())
    graphs_s = [float(seconds) for seconds in re.findall(r"Init timings.* graphs ([\d.]+)", text)]
    assert len(graphs_s) == 16
    assert values["first_init.graphs"]["value"] == pytest.approx(
        fmean(graphs_s), rel=1e-3, abs=1e-3
    )
    projected = emucoll("project", "-np", 64, "--cluster", out, "--draws", 0, "--json").document
    phases = {phase["name"]: phase["seconds"] for phase in projected["plans"][0]["phases"]}
    assert phases["graphs"] == pytest.approx(values["first_init.graphs"]["value"])
