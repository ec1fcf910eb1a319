"""The record of a script's changes, while other ranks record their steps."""

import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from emucoll.harness.resilience.ft.script_search.states import find_states
from emucoll.harness.runtime.script.save_log import EVENTS_FILE, Event
from tests.interop.script_runs import torch_environment

CHANGES = """
import contextlib, os, re
from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.script.messages import LayerSpec
from emucoll.harness.runtime.script.rank.saves import RecordingLayer
from emucoll.harness.runtime.script.save_log import SaveLogSpec

spec = LayerSpec(os.path.abspath("layer"), None, re.compile("/dev/"), "", "")
saver, other = (RecordingLayer(spec, SaveLogSpec(os.getcwd(), True)) for _ in range(2))
saver.create()
locked = Layer.locked

@contextlib.contextmanager
def let_the_other_step_whenever_it_can(layer):
    with locked(layer):
        yield
    if layer is saver:
        other.record("step")

Layer.locked = let_the_other_step_whenever_it_can
os.close(saver.open("a.pt", os.O_CREAT | os.O_WRONLY))
saver.rename("a.pt", "b.pt")
saver.remove("b.pt")
"""


@pytest.mark.ci
def test_no_step_of_another_rank_hides_a_change(tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text(CHANGES)
    environment = os.environ | torch_environment()
    subprocess.check_call([sys.executable, "job.py"], env=environment, cwd=tmp_path)
    events = msgspec.json.Decoder(Event).decode_lines((tmp_path / EVENTS_FILE).read_bytes())
    states = find_states(events, "step", frozenset())
    assert [state.operation for state in states] == ["open", "rename", "remove"]
