"""The hidden file that says which ranks have written the numbered files of a folder.

A rank of this run or of a later one works out the files of the absent ranks from it.
"""

import os
import re
import zlib
from typing import Literal

import msgspec

from emucoll.harness.runtime.layer.names import HIDDEN_PREFIX, NUMBER, TENSOR_SUFFIXES

LISTING = f"{HIDDEN_PREFIX}ranks.json"
_RANK_FOLDER = re.compile(r"(rank|shard|gpu)\D?[0-9]", re.IGNORECASE)
_END_BYTES = 64 << 10
MAX_DEPTH = 3
"""A listing covers its folder, and the folders of single ranks below it."""


class Family(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """The files that the real ranks of one run have created at the same point of the script."""

    run: float
    """The time at which that run began."""
    nranks: int
    ranks_per_host: int
    strides: list[int]
    names: dict[int, str]
    """The file of each real rank that has one, relative to the listing's folder."""
    others: list[int]
    """The real ranks that have none."""
    fingerprints: dict[int, int] = {}
    """Those of a checkpoint's files, which may later be damaged, or overwritten by a real job."""
    stale: dict[str, int] = {}
    """The checksums of an earlier run's files, which absent ranks would have overwritten."""

    @property
    def first_name(self) -> str:
        """The file of the lowest rank."""
        return self.names[min(self.names)]

    def is_absent(self, rank: int) -> bool:
        """Return whether a rank was part of the job, but did not run."""
        return rank < self.nranks and rank not in self.names and rank not in self.others


class _Listing(msgspec.Struct, frozen=True, kw_only=True):
    schema: Literal["emucoll.rank-files/1"]
    families: list[Family]


class DamagedListing(Exception):
    """A folder has a listing that cannot be read."""


def is_checkpoint_file(path: str) -> bool:
    """Return whether a file seems to be one of several parts of a checkpoint."""
    folder, name = os.path.split(path)
    is_part = NUMBER.search(name) or _RANK_FOLDER.search(os.path.basename(folder))
    return bool(is_part) and name.endswith(TENSOR_SUFFIXES)


def checksum_of(path: str) -> int | None:
    """Return a checksum of a file, which unlike its time survives a copy. It covers
    only both ends, but `torch.save` ends with the checksums of all tensors.
    """
    try:
        with open(path, "rb") as file:
            head = file.read(_END_BYTES)
            file.seek(max(0, os.fstat(file.fileno()).st_size - _END_BYTES))
            return zlib.crc32(head + file.read())
    except OSError:
        return None


def read_listing(path: str) -> list[Family]:
    """Return the families in a listing. Raises DamagedListing."""
    try:
        with open(path, "rb") as file:
            families = msgspec.json.decode(file.read(), type=_Listing).families
    except FileNotFoundError, NotADirectoryError:
        return []
    except (OSError, msgspec.DecodeError) as error:
        raise DamagedListing(
            f"{path}, which describes the files of the absent ranks, cannot be read ({error})."
        ) from None
    names = [name for family in families for name in family.names.values()]
    if any(os.path.isabs(name) or os.pardir in name.split(os.sep) for name in names):
        raise DamagedListing(f"{path} names a file outside its folder.")
    return [family for family in families if family.names]


def is_overwritten(first_file: str, family: Family, began_at: float) -> bool:
    """Return whether something else than emucoll has changed a family's files before this run."""
    if not family.first_name.endswith(TENSOR_SUFFIXES):
        return False
    if checksum_of(first_file) in (None, family.fingerprints.get(min(family.names))):
        return False
    try:
        status = os.stat(first_file)
    except OSError:
        return False
    # A rank may be saving over it. The kernel empties a file before it updates the file's time.
    return status.st_size > 0 and status.st_ctime < began_at


def encode_listing(families: list[Family]) -> bytes:
    """Return the content of a listing."""
    return msgspec.json.encode(_Listing(schema="emucoll.rank-files/1", families=families))
