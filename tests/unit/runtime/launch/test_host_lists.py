"""Host files as MPI launchers, batch systems and spreadsheets write them."""

from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.spec.host_lists import parse_hosts

FILES = {
    "MPICH": "rel1:8\nrel2:8\n",
    "MPICH with options": "rel1:8 ifhn=10.0.0.1 binding=user:0,2\nrel2:4:ib0  # spare\n",
    "Open MPI": "rel1 slots=8 max_slots=16\nrel2 slots = 8 max-slots=8\n",
    "Open MPI rankfile": "rank 0=rel1 slot=1:0-2\nrank 1=rel2 slot=0,1\nrank 2=rel1 slot=3\n",
    "PBS": "rel1\nrel1\nrel2\nrel2\n",
    "LSB_MCPU_HOSTS": "rel1 8 rel2 8\n",
    "LSF with counts": "8*rel1\n8*rel2\n",
    "LSF affinity": "rel1 0,1,2\nrel2 4-7\n",
    "SGE": "rel1 8 all.q@rel1 UNDEFINED\nrel2 8 all.q@rel2 0,0:0,1\n",
    "Slurm": "rel1*8,rel2*8\n",
    "range": "rel[1-2]:8\n",
    "one line": "rel1 rel2\n",
    "header": "hostname\nrel1\nrel2\n",
    "title and header": "Our cluster\n\nHost name\nrel1\nrel2\n",
    "title about hosts": "Host list\nslots\thost\tnote\n\trel1\t\n8\trel2\tnew\n",
    "sinfo": "PARTITION NODES STATE NODELIST\ngpu*      2     idle  rel[1,2]\n",
    "sinfo with commas": "PARTITION,NODELIST\ngpu*,rel[1,2]\n",
    "comma in a title": "host\tnote, if any\nrel1\tnew\nrel2\told, slow\n",
    "CSV": 'Hosts of team 7\n\nRack,"Host name",Slots\nr7,"rel1",8\n,,\nr7,rel2,8\n',
    "semicolons": "\ufeffhost;cores\r\nrel1;8\r\nrel2;8\r\nTotal;16\r\n",
    "underlined": "Node  Cores\n----  -----\nrel1  8\nrel2  8\n",
}


def hosts_in(folder: Path, content: str) -> tuple[str, ...]:
    (folder / "hosts").write_text(content)
    return parse_hosts(str(folder / "hosts"))


@pytest.mark.parametrize("form", FILES)
def test_each_form_names_the_same_hosts(tmp_path: Path, form: str) -> None:
    assert hosts_in(tmp_path, FILES[form]) == ("rel1", "rel2")


@pytest.mark.parametrize(
    ("written", "host"),
    [
        ("fd00::8", "fd00::8"),
        ("2001:db8:0:0:0:0:0:8", "2001:db8:0:0:0:0:0:8"),
        ("2001:8::1", "2001:8::1"),
        ("::1", "::1"),
        ("fe80::1%eth0", "fe80::1%eth0"),
        ("me@fd00::8", "me@fd00::8"),
        ("[fd00::1]", "fd00::1"),
        ("[fd00::1]:8", "fd00::1"),
        ("10.0.0.1:8", "10.0.0.1"),
        ("me@rel1.example.org:128", "me@rel1.example.org"),
        ("localhost:2222", "localhost:2222"),
        ("pod/worker-0", "pod/worker-0"),
        ("17", "17"),
    ],
)
def test_only_the_slots_are_cut_off(tmp_path: Path, written: str, host: str) -> None:
    assert parse_hosts(f"a,{written}") == ("a", host)
    assert hosts_in(tmp_path, f"a\n{written} slots=8\n") == ("a", host)


def test_a_host_may_be_named_like_a_column(tmp_path: Path) -> None:
    assert hosts_in(tmp_path, "head\nnode\nspare\n") == ("head", "node", "spare")
    assert hosts_in(tmp_path, "head\nname\nspare\n") == ("head", "name", "spare")
    assert hosts_in(tmp_path, "node slots=8\nhead slots=8\n") == ("node", "head")


@pytest.mark.parametrize(
    ("content", "says"),
    [
        ("a\n\nb:8 $(c)\n", "line 3: .* is not a host name"),
        ("rack,host\nr1,a\nr2,\n", "line 3: column 2"),
        pytest.param(f"host,note\na,{'x' * 200_000}\n", "field larger than", id="long cell"),
        ("hostname\n# none yet\n", "names no host"),
        ("a[1-600]\nb[1-600]\n", "more than 1000 hosts"),
    ],
)
def test_a_wrong_file_is_refused(tmp_path: Path, content: str, says: str) -> None:
    with pytest.raises(UsageError, match=says):
        hosts_in(tmp_path, content)
