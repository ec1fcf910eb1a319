"""A limit of the layer is recognized in the words of any runtime.

The messages were printed by Go 1.26, Node.js, Java and Rust on a read-only mount, or for a move to
another file system. Only their paths are replaced.
"""

from pathlib import Path

import pytest

from emucoll.harness.runtime.layer.limits import explain_limit, lines_with_limits
from emucoll.harness.runtime.layer.view import Confinement

REFUSALS = {
    "go": "open JOB/new: read-only file system",
    "go log": "2027/01/04 14:15:10 open JOB/new: read-only file system",
    "go json": '{"level":"ERROR","msg":"cannot save",'
    '"error":"open JOB/new: read-only file system"}',
    "go text": 'level=ERROR msg="cannot save" error="open JOB/new: read-only file system"',
    "node": "Error: EROFS: read-only file system, open 'JOB/new'",
    "java": 'Exception in thread "main" java.io.FileNotFoundException: JOB/new '
    "(Read-only file system)",
}


@pytest.mark.parametrize("runtime", REFUSALS)
def test_a_refused_write_counts_unless_the_folder_is_read_only_anyway(
    runtime: str, tmp_path: Path
) -> None:
    lines = lines_with_limits(REFUSALS[runtime].replace("JOB", str(tmp_path)))
    guarded = Confinement(read_only=(("/", ""), (str(tmp_path), "of a test")))
    assert f"{tmp_path} is read-only for native code, because of a test" in str(
        explain_limit(lines, guarded, has_failed=False)
    )
    read_only_anyway = Confinement(read_only=(("/", "of the system"), (str(tmp_path), "")))
    assert explain_limit(lines, read_only_anyway, has_failed=True) is None


@pytest.mark.parametrize(
    "rusts_message",
    [
        "Read-only file system (os error 30)",
        "read-only filesystem or storage medium",
        "ReadOnlyFilesystem",
    ],
)
def test_a_refusal_without_a_path_counts(rusts_message: str) -> None:
    guarded = Confinement(read_only=(("/", "of a test"),))
    limit = explain_limit(lines_with_limits(rusts_message), guarded, has_failed=False)
    assert "was refused" in str(limit)


@pytest.mark.parametrize(
    "message",
    [
        "rename /job/a /dev/shm/a: invalid cross-device link",
        "EXDEV: cross-device link not permitted, rename 'a' -> '/dev/shm/a'",
    ],
)
def test_another_limit_counts_only_after_a_failure(message: str) -> None:
    lines = lines_with_limits(message)
    assert "cannot rename" in str(explain_limit(lines, Confinement(), has_failed=True))
    assert explain_limit(lines, Confinement(), has_failed=False) is None


def test_the_mere_name_of_an_error_or_a_setting_is_no_refusal() -> None:
    text = "if error.errno == errno.EROFS:\nreadOnlyRootFilesystem: true\nread_only_filesystem=0"
    assert lines_with_limits(text) == []
