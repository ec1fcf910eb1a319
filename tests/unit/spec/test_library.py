"""The options that go with `--library`, and the host of NCCL_TOPO_FILE."""

from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from emucoll import api
from emucoll.errors import UsageError
from emucoll.harness.spec.topology import host_topology

GPU = '<pci busid="0000:1A:00.0" class="0x030200"/>'
NIC = '<nic><net name="mlx5_0" ="" speed="200000"/></nic>'


def spec(**options: Any) -> api.Spec:
    return api.spec(**{"np": 16, "library": "libnccl_static.a", **options})


@pytest.mark.parametrize(("nranks", "real"), [(1, "all"), (64, "all"), (72, "one")])
def test_all_ranks_are_real_up_to_64(nranks: int, real: str) -> None:
    assert spec(np=nranks).real == real


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"np": 12}, "not a multiple of the 8 GPUs of a host: use -np 8 or 16"),
        ({"np": 1001}, "use -np 1000 or 1008"),
        ({"np": 8, "real": "one"}, "needs -np 16 or more"),
        ({"np": 1 << 23}, "at most 4194304"),
        ({"np": 150, "ranks_per_host": "8,7"}, "hosts of equal size"),
        ({"np": 72, "ranks_per_host": 72}, "NCCL allows 64"),
        ({"plan": "nccl-2.22.3"}, "--plan does not apply to a real library"),
        ({"steps": 4}, "--steps does not apply to a real library"),
        ({"channels": 4}, "NCCL_MAX_NCHANNELS"),
        ({"world": "virtual"}, "--save-plan"),
        ({"inject": "rank=1:raise"}, "Its only fault is"),
        ({"groups": "tp=8,dp=2", "group_init": "ncclx"}, "Use split or new"),
        ({"np": 128, "groups": "tp=16,dp=8"}, "cannot create any of these groups"),
    ],
)
def test_what_a_library_cannot_be_run_with(options: dict[str, Any], reason: str) -> None:
    with pytest.raises(UsageError, match=reason):
        spec(**options)


def test_real_needs_a_library() -> None:
    with pytest.raises(UsageError, match="needs --library PATH"):
        api.spec(np=16, real="one")


@pytest.mark.parametrize("gpus", [1, 2, 7, 8, 64])
def test_the_built_in_host_has_a_nic_beside_each_gpu(gpus: int) -> None:
    topology = host_topology(gpus)
    switches = ElementTree.fromstring(topology.xml).findall("cpu/pci")
    devices = [(s.find("pci/gpu").get("dev"), s.find("pci/nic/net").get("dev")) for s in switches]
    assert devices == [(str(number), str(number)) for number in range(gpus)]
    assert len(set(topology.gpu_bus_ids)) == len(set(topology.nic_names)) == gpus


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_users_host(encoding: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = f'<?xml version="1.0"?>\r\n<!-- mine --><system><cpu>{GPU}{NIC}</cpu></system>\r\n'
    (file := tmp_path / "host.xml").write_text(text, encoding)
    monkeypatch.setenv("NCCL_TOPO_FILE", str(file))
    topology = host_topology(8)
    assert (topology.gpu_bus_ids, topology.nic_mbps) == (["0000:1a:00.0"], [200_000])
    assert topology.xml.startswith("<system")  # NCCL's parser knows no declaration
    assert spec().ranks_per_host == 1
    with pytest.raises(UsageError, match="the host in NCCL_TOPO_FILE has 1 GPU"):
        spec(ranks_per_host=2)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (None, "No such file"),
        ("<system>", "it is not valid XML"),
        ("<graphs/>", "<graphs>"),
        (f"<system>{NIC}</system>", "it has 0 GPUs"),
        (f"<system>{GPU}</system>", "it has 0 NICs"),
        (f"<system>{GPU}{GPU}{NIC}</system>", "the same busid"),
        (f"<system>{GPU}{NIC.replace('200000', 'fast')}</system>", "speed='fast'"),
    ],
)
def test_a_topology_that_cannot_be_used(
    text: str | None, reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if text is not None:
        (tmp_path / "host.xml").write_text(text)
    monkeypatch.setenv("NCCL_TOPO_FILE", str(tmp_path / "host.xml"))
    with pytest.raises(UsageError, match=reason):
        spec()
