"""Fetches Debian's build of NCCL into the cache, and prints the path of its static archive. This is
the command `emucoll-fetch-nccl`. Earlier releases have documented `python -m` with this module.

apt does the download and checks the signatures. It gets a source list and a state folder of its
own, so nothing is installed, and no privileges are needed.
"""

import argparse
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from emucoll.errors import UsageError
from emucoll.harness.exit_codes import INTERRUPTED, USAGE

DEFAULT_SUITE = "trixie"
PACKAGE, ARCHIVE = "libnccl-dev", "libnccl_static.a"
KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
_VARIABLES = """environment variables:
  DEBIAN_SUITE    trixie, which has NCCL 2.22.3, or sid for a newer release [trixie]
  DEBIAN_MIRROR   the URL of a mirror [on Debian, the one that apt uses]
  EMUCOLL_CACHE   where the archive is kept [$XDG_CACHE_HOME/emucoll, or ~/.cache/emucoll]"""


def cache_folder() -> Path:
    """Return the folder in which downloads are kept."""
    users_cache = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache")
    return Path(os.environ.get("EMUCOLL_CACHE") or users_cache / "emucoll").expanduser().absolute()


def fetch(suite: str = DEFAULT_SUITE) -> Path:
    """Return the path of the suite's archive, after fetching it unless the cache has it. Raises
    UsageError.
    """
    if not re.fullmatch(r"[a-z][a-z-]*", suite):
        raise UsageError(f"DEBIAN_SUITE is {suite!r}: expected a name such as trixie or sid")
    archive = cache_folder() / "debian" / suite / ARCHIVE
    if archive.is_file():
        return archive
    if not (shutil.which("apt-get") and shutil.which("dpkg-deb") and KEYRING.is_file()):
        raise UsageError(
            "The download needs apt and Debian's keys (the package debian-archive-keyring). "
            f"Without them, pass the {ARCHIVE} of your own NCCL build to --library."
        )
    failures = []
    for mirror in _mirrors():
        try:
            archive.parent.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=archive.parent) as folder:
                _download(mirror, suite, Path(folder)).replace(archive)
            return archive
        except subprocess.CalledProcessError as error:
            failures.append(error.stderr.strip())
        except OSError as error:
            raise UsageError(f"cannot write to {archive.parent}: {error.strerror}") from None
    what = f"{PACKAGE} of Debian {suite} cannot be fetched. Try another DEBIAN_MIRROR."
    raise UsageError("\n".join([what, *failures]))


def _mirrors() -> list[str]:
    """Return the mirror that the user names, or else the sources that this Debian has for its own
    release. Raises UsageError if there are none.
    """
    if named := os.environ.get("DEBIAN_MIRROR", "").strip():
        if not re.fullmatch(r"[a-z+]+:\S+", named):
            raise UsageError(f"DEBIAN_MIRROR is {named!r}: expected a URL")
        return [named]
    release, mirrors = platform.freedesktop_os_release(), []
    if release["ID"] == "debian":
        listing = subprocess.run(
            ["apt-get", "--print-uris", "update"], capture_output=True, text=True, check=False
        ).stdout
        suites = f"{re.escape(release.get('VERSION_CODENAME', 'sid'))}|stable|testing|unstable|sid"
        mirrors = re.findall(rf"^'(\S+?)/+dists/(?:{suites})/InRelease'", listing, re.M)
    if not mirrors:
        raise UsageError(
            "apt has no mirror of Debian on this machine. Name one, as in "
            "`DEBIAN_MIRROR=https://HOST/debian emucoll-fetch-nccl`. Debian's web site lists the "
            "mirrors."
        )
    return list(dict.fromkeys(mirrors))


def _download(mirror: str, suite: str, folder: Path) -> Path:
    """Download and unpack the package in an empty folder, and return its archive."""
    (folder / "sources.list").write_text(f"deb [signed-by={KEYRING}] {mirror} {suite} contrib\n")
    for name in ("lists/partial", "cache/archives/partial"):
        (folder / name).mkdir(parents=True)
    (folder / "status").touch()
    settings = {
        "Dir::Etc::SourceList": folder / "sources.list",
        "Dir::Etc::SourceParts": "-",
        "Dir::State::Lists": folder / "lists",
        "Dir::State::Status": folder / "status",
        "Dir::Cache": folder / "cache",
        "APT::Update::Error-Mode": "any",
        # These hold even where the machine's own settings allow unsigned packages.
        "Acquire::AllowInsecureRepositories": "false",
        "APT::Get::AllowUnauthenticated": "false",
    }
    # Hooks that the machine runs after an update are meant for its own lists.
    (folder / "apt.conf").write_text("#clear APT::Update;\n")
    apt = ["apt-get", "-qq", f"--config-file={folder / 'apt.conf'}"]
    apt += [f"--option={name}={value}" for name, value in settings.items()]

    def run(*command: str | Path) -> None:
        subprocess.run(command, cwd=folder, capture_output=True, text=True, check=True)

    run(*apt, "update")
    run(*apt, "download", PACKAGE)
    [package] = folder.glob("*.deb")
    sys.stderr.write(f"Unpacking {package.name}\n")
    run("dpkg-deb", "--extract", package, "files")
    return next(folder.glob(f"files/usr/lib/*/{ARCHIVE}"))


def main() -> int:
    """Print the archive's path, or why there is none."""
    argparse.ArgumentParser(
        prog="emucoll-fetch-nccl",
        description="Download Debian's libnccl_static.a for --library, and print its path.\n"
        "Nothing is installed, and no privileges are needed.",
        epilog=_VARIABLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    ).parse_args()
    try:
        sys.stdout.write(f"{fetch(os.environ.get('DEBIAN_SUITE') or DEFAULT_SUITE)}\n")
    except UsageError as error:
        sys.stderr.write(f"{error}\n")
        return USAGE
    except KeyboardInterrupt:
        return INTERRUPTED
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
