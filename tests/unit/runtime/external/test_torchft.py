"""Where torchft's extension is looked for, which releases are known, and what is said of others. No
torchft needed: what is in the files is made here.
"""

import sys
import zipfile
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.runtime.external.torchft import (
    Lighthouse,
    Release,
    _detect_release,
    _find_extension,
    run_torchft_server,
)

MEMBER = "replica_id address store_address step world_size shrink_only data"
RESULT = (
    "quorum_id replica_rank replica_world_size recover_src_manager_address heal replica_ids "
    "recover_src_replica_rank recover_dst_replica_ranks store_address max_step max_replica_rank "
    "max_world_size"
)
EXTENSION = f"_torchft{EXTENSION_SUFFIXES[0]}"


def classes(result: str, member: str = MEMBER) -> dict[str, list[str]]:
    """The attributes of the classes in torchft's extension."""
    return {"LighthouseServer": [], "QuorumResult": result.split(), "QuorumMember": member.split()}


def install(folder: Path, extension: str = EXTENSION, *releases: str) -> Path:
    """A folder as `pip install --target` fills it."""
    (folder / "torchft").mkdir(parents=True)
    (folder / "torchft" / extension).write_bytes(b"not an ELF file")
    for release in releases:
        (folder / f"{release}.dist-info").mkdir()
        (folder / f"{release}.dist-info" / "METADATA").write_text("Metadata-Version: 2.1\n")
    return folder


def pack(folder: Path, wheel: Path) -> Path:
    with zipfile.ZipFile(wheel, "w") as archive:
        for each in folder.glob("*/*"):
            archive.write(each, each.relative_to(folder))
    return wheel


def test_the_path_may_be_an_extension_a_wheel_or_a_folder(tmp_path: Path) -> None:
    folder = install(tmp_path / "all", EXTENSION, "torchft-0.2.0")
    wheel = pack(folder, tmp_path / "torchft.whl")
    for path in (folder, folder / "torchft", folder / "torchft" / EXTENSION, wheel):
        extension, python = _find_extension(str(path), tmp_path / "scratch")
        assert (extension.read_bytes(), python) == (b"not an ELF file", sys.executable)
        release = _detect_release(str(path), classes(RESULT), extension.parent.parent)
        assert release == Release("torchft 0.2.0", has_handles=False)


def test_releases_are_recognized_by_their_messages(tmp_path: Path) -> None:
    nightly = classes(f"{RESULT} reconfigure_handles")
    alone = install(tmp_path / "alone")
    assert _detect_release("DIR", nightly, alone).has_handles
    assert "messages of the nightly" in _detect_release("DIR", nightly, alone).name
    assert "messages of 0.2.0" in _detect_release("DIR", classes(RESULT), alone).name
    named = install(tmp_path / "named", EXTENSION, "torchft_nightly-2026.10.26")
    release = Release("torchft-nightly 2026.10.26", has_handles=True)
    assert _detect_release("DIR", nightly, named) == release
    both = install(tmp_path / "both", EXTENSION, "torchft_nightly-2026.10.26", "torchft-0.2.0")
    assert "messages of the nightly" in _detect_release("DIR", nightly, both).name


@pytest.mark.parametrize(
    ("what", "why"),
    [
        (classes(f"{RESULT} leader"), "QuorumResult differs in leader"),
        (classes(RESULT.replace("heal", "")), "QuorumResult differs in heal"),
        (classes(RESULT, f"{MEMBER} zone"), "QuorumMember differs in zone"),
        ({}, "lacks LighthouseServer"),
    ],
)
def test_other_messages_are_refused(tmp_path: Path, what: dict[str, list[str]], why: str) -> None:
    with pytest.raises(UsageError, match=f"{why}.*pip install"):
        _detect_release("DIR", what, tmp_path)


def test_a_path_without_a_usable_extension_is_a_usage_error(tmp_path: Path) -> None:
    other = install(tmp_path / "other", "_torchft.cpython-399-x86_64-linux-gnu.so")
    torn = tmp_path / "torn.whl"
    torn.write_bytes(b"PK")
    text = tmp_path / "notes.txt"
    text.write_text("notes")
    for path, why in {
        tmp_path / "absent": "no such file or folder",
        tmp_path: "contains torchft's lighthouse",
        text: "contains torchft's lighthouse",
        torn: "can't be read as a wheel",
        other: "needs python3.99, which is not in PATH",
        other
        / "torchft"
        / "_torchft.cpython-399-x86_64-linux-gnu.so": "needs python3.99, which is not in PATH",
        install(tmp_path / "damaged"): "can't be loaded",
    }.items():
        with (
            pytest.raises(UsageError, match=why) as caught,
            run_torchft_server(str(path), Lighthouse(1)),
        ):
            pass
        assert str(path) in str(caught.value)
        assert "pip install --no-deps --target DIR torchft==0.2.0" in str(caught.value)
