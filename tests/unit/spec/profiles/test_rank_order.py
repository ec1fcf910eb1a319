"""A rank order as people and their launchers write it down."""

from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.spec.profiles.clusters import Cluster, find_cluster
from emucoll.harness.spec.profiles.rank_order import describe_surplus, read_rank_order

HOSTS = [0, 0, 1, 1, 2, 2]


@pytest.fixture(scope="module")
def cluster() -> Cluster:
    """8 hosts of 8."""
    return find_cluster("ethernet-64", 64)


@pytest.mark.parametrize(
    "text",
    [
        "0 0 1 1 2 2",
        "\ufeff0\r\n0\r\n\r\n1 \r\n1\r\n2\r\n2\r\n",
        "0;0;1;1;2;2\n",
        "0,0,1,1,2,2",
        "0\t0\n1\t1\n2\t2",
        "# by hand\n0 0 1 1\n2 2  # the last host",
        "[0, 0, 1, 1, 2, 2]",
        "a2\na2\nA9\na9\na10\na10\n",
        '["a2", "a2", "a9", "a9", "a10", "a10"]',
        "host\nrack1-a\nrack1-a\nrack1-b\nrack1-b\nrack2-a\nrack2-a",
        "10.0.0.2 10.0.0.2 10.0.0.9 10.0.0.9 10.0.0.10 10.0.0.10",
        "4: c\n0: a\n1: a\n5: c\n2: b\n3: b\n",
        "rank 0=a slot=0\nrank 1=a slot=1\nrank 2=b slot=0\nrank 3=b slot=1\n"
        "rank 4=c slot=0\nrank 5=c slot=1",
        "rank;host\n0;a\n1;a\n2;b\n3;b\n4;c\n5;c",
        "HOSTNAMES\nn1\nn1\nn2\nn2\nn3\nn3",
        "NODELIST \nn1\nn1\nn2\nn2\nn3\nn3",
        '"Host name"\nn1\nn1\nn2\nn2\nn3\nn3',
        "rank_id,node_name\n0,a\n1,a\n2,b\n3,b\n4,c\n5,c\n,",
        "rank,host\n0,0\n1,0\n2,1\n3,1\n4,2\n5,2",
        '"host","gpu","rank",\n' + "".join(f'"n{n // 2}","{n % 2}","{n}",\n' for n in range(6)),
        "Placement of job 17,\n,\nrank,host\n0,a\n1,a\n2,b\n3,b\n4,c\n5,c",
        ",rank,,host\n" + "".join(f",{n}.0,,n{n // 2}\n" for n in range(6)),
        "rank;host\n" + "".join(f"{n},00;{n // 2},00\n" for n in range(6)),
        "rank,note,host\n" + "".join(f'{n},"a, b",n{n // 2}\n' for n in range(6)),
        "Placement by host\nrank host\n0: a\n1: a\n2: b\n3: b\n4: c\n5: c",
        "RANK:HOST\n0:a\n1:a\n2:b\n3:b\n4:c\n5:c",
        "Rank  Node\n----  ----\n0 a\n1 a\n2 b\n3 b\n4 c\n5 c",
        "Our job\nhostname\nn1\nn1\nn2\nn2\nn3\nn3",
        "host\nhost\nhost1\nhost1\nhost2\nhost2",
        "０ ０ １ １ ２ ２",
    ],
)
def test_all_file_formats_give_the_same_hosts(tmp_path: Path, cluster: Cluster, text: str) -> None:
    path = tmp_path / "order.txt"
    for encoding in ("utf-8", "utf-16"):
        path.write_text(text, encoding=encoding, newline="")
        assert read_rank_order(str(path), 6, cluster).tolist() == HOSTS


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[0.9, 0.2]", "0.9: expected the number of each rank's host"),
        ("0.9 0.2", "'0.9': expected the number"),
        ("[0, 1e999]", "inf: expected the number"),
        ("[true, false]", "True: expected the number"),
        ("0 99999999999999999999", "'99999999999999999999': expected the number"),
        ("0 999999999999999999", "expected hosts from 0 to 7"),
        ("0 a 1", "'a': expected the number"),
        ("a:8 b:8", "'a:8': expected the number"),
        ("a slots=8", "'slots=8': expected the number"),
        ("      8 a\n      8 b", "expected a line for each rank from 0 to 1"),
        ("0: a\n0: b", "expected a line for each rank from 0 to 1"),
        ("[" * 100_000, "too deeply nested"),
        ("[" + "9" * 5000 + "]", "it is not valid JSON: Exceeds the limit"),
        ("rank,host\n0,\n1,", "line 2: column 2, which has the hosts, is empty"),
        ("\nrank,host\nn/a,a", "line 3: expected a rank and its host, not 'n/a' and 'a'"),
        ("rank\n0\n1", "0: expected the number of each rank's host, or the name of each"),
        ("host,slots\nn1,8\nn2,8", "line 2: expected a rank and its host"),
        ("# nothing\n", "it is empty"),
        ("a b c d e f g h i", "expected hosts from 0 to 7"),
    ],
)
def test_invalid_files_are_usage_errors(
    tmp_path: Path, cluster: Cluster, text: str, message: str
) -> None:
    path = tmp_path / "order.txt"
    path.write_text(text)
    with pytest.raises(UsageError) as refused:
        read_rank_order(str(path), len(text.split()) if text.startswith("a b") else 2, cluster)
    assert str(refused.value).startswith((f"--rank-order {path}: ", f"--rank-order {path}, line"))
    assert message in str(refused.value)


@pytest.mark.parametrize(
    "text", ["Rechner\nn1\nn2\nn3\nn4", "Job 17a\nash\nash\nelm\nelm", "Ort\nn1\nn1\nn2\nn2\nn3"]
)
def test_an_unknown_title_is_refused(tmp_path: Path, text: str) -> None:
    path = tmp_path / "order.txt"
    path.write_text(text)
    with pytest.raises(UsageError, match=f"it has {len(text.split())} hosts for 4 ranks.*title"):
        describe_surplus(str(path), 4)


@pytest.mark.parametrize("text", ["n1 n2 n3 n4 n5", "0 1 1 2 2", "ash elm fir oak yew"])
def test_a_file_for_a_larger_job_gets_a_warning(tmp_path: Path, text: str) -> None:
    path = tmp_path / "order.txt"
    path.write_text(text)
    assert "5 hosts for 4 ranks" in (describe_surplus(str(path), 4) or "")
    assert describe_surplus(str(path), 5) is None
