"""The paths that bypass a script's layer."""

import pytest

from emucoll.harness.runtime.layer.places import direct_paths


@pytest.mark.parametrize(
    ("path", "is_direct"),
    [
        ("/dev/null", True),
        ("/dev", False),  # or everything in /dev/shm would be
        ("/dev/shm/ck/5.pt", False),
        ("/development/5.pt", False),
        ("/tmp/tmpMARKabcdefgh/5.pt", True),
        ("/tmp/ck/tmpMARKabcdefgh", False),
        ("/cache/huggingface/hub/model", False),
        ("/cache/my-trainer/5.pt", False),
        ("/scratch/ck/5.pt", False),  # although a cache's variable names /scratch
        ("/storage/ck/5.pt", False),  # the same, and nothing shows that the job uses it
        ("/fast/inductor/kernel.so", False),
    ],
)
def test_only_devices_and_unique_names_are_direct(
    path: str, is_direct: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("HF_HOME", raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", "/cache")
    monkeypatch.setenv("TRITON_CACHE_DIR", "/scratch")
    monkeypatch.setenv("HF_DATASETS_CACHE", "/storage")
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", "/fast/inductor")
    assert bool(direct_paths("/state", "MARK").match(path)) == is_direct
