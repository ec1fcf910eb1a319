"""What makes no sense with a library is refused before anything runs."""

from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from emucoll import api
from emucoll.errors import UsageError
from emucoll.harness.scaling.profile.library.spec import run_spec
from emucoll.harness.scaling.profile.options import parse_profile_spec

USUAL: dict[str, Any] = {"np": "64..1024", "target": 98304, "library": "libnccl_static.a"}


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"plan": "ncclx"}, "--plan does not apply to a real library"),
        ({"record_bytes": 64}, "--record-bytes does not apply"),
        ({"driver": "python"}, "--driver does not apply"),
        ({"channels": 4}, "Set NCCL_MIN_NCHANNELS"),
        ({"cluster": "ethernet-64"}, "--save-plan FILE, and give that file to --plan"),
        ({"root": "libnccl"}, "--root does not apply"),
        ({"groups": "tp=8,dp=*"}, "--groups does not apply"),
        ({"start_skew": "uniform:1s"}, "--start-skew does not apply"),
        ({"steps": 2}, "runs all steps of its AllGathers"),
        ({"launcher": "slurm"}, "--launcher does not apply"),
        ({"real": "all"}, "Too few real ranks fit"),
        ({"np": [1024, 2048]}, "5 to 32 sizes"),
        ({"np": "8..128"}, "-np 8: expected at least two hosts, or 16 ranks"),
        ({"np": "64,128,256,512,1001"}, "not a multiple of the 8 GPUs"),
        ({"ranks_per_host": 0}, "--ranks-per-host"),
        ({"target": 512}, "--target is 512"),
        ({"repeat": 0}, "--repeat is 0"),
        ({"repeat": "often"}, "--repeat"),
        ({"repeats": 2}, "unknown option 'repeats'"),
        ({"save_plan": ""}, "--save-plan is empty"),
        ({"save_plan": "."}, "is a folder"),
        ({"save_plan": "libnccl_static.a/plan.toml"}, "another place with --save-plan"),
        ({"save_plan": "./libnccl_static.a"}, "would overwrite the library"),
        ({}, "libnccl_static.a"),
    ],
)
def test_bad_input_is_refused_and_leaves_an_earlier_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any], says: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("libnccl_static.a").write_text("no library")
    Path("result.json").write_text("earlier")
    with pytest.raises(UsageError) as raised:
        api.profile(**USUAL | options, out=".")
    assert says in str(raised.value)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["libnccl_static.a", "result.json"]


@pytest.mark.parametrize("options", [{"real": "one"}, {"save_plan": "x"}])
def test_the_options_of_a_library_need_one(options: dict[str, Any]) -> None:
    with pytest.raises(UsageError, match="needs --library"):
        api.profile(np="64..1024", target=98304, plan="ncclx", **options)


@pytest.mark.parametrize("options", [{}, {"ranks_per_host": 4, "deadline": "5s"}])
def test_its_runs_are_those_of_the_command_run(options: dict[str, Any]) -> None:
    ours = run_spec(parse_profile_spec(USUAL | options), 64)
    theirs = api.spec(np=64, library=USUAL["library"], real="one", **{"deadline": "600s"} | options)
    # The library does not use the timeout of emucoll's own handshake.
    assert replace(ours, handshake_s=theirs.handshake_s) == theirs
