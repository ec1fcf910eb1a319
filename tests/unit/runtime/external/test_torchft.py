"""Where torchft's extension is looked for, which releases are known, and what is said of others. No
torchft needed: what is in the files is made here.
"""

import zipfile
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from emucoll.errors import UsageError
from emucoll.harness.runtime.external import torchft
from emucoll.harness.runtime.external.torchft import Release, Torchft

MEMBER = "replica_id address store_address step world_size shrink_only data"
RESULT = (
    "quorum_id replica_rank replica_world_size recover_src_manager_address heal replica_ids "
    "recover_src_replica_rank recover_dst_replica_ranks store_address max_step max_replica_rank "
    "max_world_size"
)
EXTENSION = f"_torchft{EXTENSION_SUFFIXES[0]}"


def module(result: str, member: str = MEMBER) -> SimpleNamespace:
    """As torchft's extension looks from Python."""
    return SimpleNamespace(
        LighthouseServer=object,
        QuorumResult=type("QuorumResult", (), dict.fromkeys(result.split())),
        QuorumMember=type("QuorumMember", (), dict.fromkeys(member.split())),
    )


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


def loaded(monkeypatch: pytest.MonkeyPatch, path: Path, what: Any) -> tuple[Release, str]:
    """What is said of a path whose extension is `what`, and which file that was."""
    files = []

    def load(_: str, extension: Path) -> Any:
        assert extension.read_bytes() == b"not an ELF file"
        files.append(extension.name)
        return what

    monkeypatch.setattr(torchft, "_load", load)
    return Torchft(str(path)).release, files[0]


def test_the_path_may_be_an_extension_a_wheel_or_a_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = install(tmp_path / "all", EXTENSION, "torchft-0.2.0")
    wheel = pack(folder, tmp_path / "torchft.whl")
    for path in (folder, folder / "torchft", folder / "torchft" / EXTENSION, wheel):
        found = loaded(monkeypatch, path, module(RESULT))
        assert found == (Release("torchft 0.2.0", has_handles=False), EXTENSION)


def test_releases_are_recognized_by_their_messages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nightly = module(f"{RESULT} reconfigure_handles")
    alone = install(tmp_path / "alone")
    assert loaded(monkeypatch, alone, nightly)[0].has_handles
    assert "messages of the nightly" in loaded(monkeypatch, alone, nightly)[0].name
    assert "messages of 0.2.0" in loaded(monkeypatch, alone, module(RESULT))[0].name
    named = install(tmp_path / "named", EXTENSION, "torchft_nightly-2026.10.26")
    release = Release("torchft-nightly 2026.10.26", has_handles=True)
    assert loaded(monkeypatch, named, nightly)[0] == release
    both = install(tmp_path / "both", EXTENSION, "torchft_nightly-2026.10.26", "torchft-0.2.0")
    assert "messages of the nightly" in loaded(monkeypatch, both, nightly)[0].name


@pytest.mark.parametrize(
    ("what", "why"),
    [
        (module(f"{RESULT} leader"), "QuorumResult differs in leader"),
        (module(RESULT.replace("heal", "")), "QuorumResult differs in heal"),
        (module(RESULT, f"{MEMBER} zone"), "QuorumMember differs in zone"),
    ],
)
def test_other_messages_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, what: Any, why: str
) -> None:
    with pytest.raises(UsageError, match=f"{why}.*pip install"):
        loaded(monkeypatch, install(tmp_path / "other"), what)


def test_a_path_without_a_usable_extension_is_a_usage_error(tmp_path: Path) -> None:
    other = install(tmp_path / "other", "_torchft.cpython-27-x86_64-linux-gnu.so")
    torn = tmp_path / "torn.whl"
    torn.write_bytes(b"PK")
    text = tmp_path / "notes.txt"
    text.write_text("notes")
    for path, why in {
        tmp_path / "absent": "no such file or folder",
        tmp_path: "contains torchft's lighthouse",
        text: "contains torchft's lighthouse",
        torn: "can't be read as a wheel",
        other: "is for another Python",
        other / "torchft" / "_torchft.cpython-27-x86_64-linux-gnu.so": "is for another Python",
        install(tmp_path / "damaged"): "can't be loaded",
    }.items():
        with pytest.raises(UsageError, match=why) as caught:
            Torchft(str(path))
        assert str(path) in str(caught.value)
        assert "pip install --no-deps --target DIR torchft==0.2.0" in str(caught.value)
