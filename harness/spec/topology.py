"""The host that a real NCCL library sees: the user's NCCL_TOPO_FILE, or a built-in
one with H100s, NVSwitches and a 400 Gb/s NIC beside each GPU.

NCCL reads the XML, and the stand-in for CUDA lists the same GPUs and NICs. On real hardware NCCL
fills in what a file leaves out by asking NVML and /sys. Here that is added to the XML beforehand.
"""

import os
import re
from xml.etree import ElementTree
from xml.etree.ElementTree import Element, SubElement

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.spec.text_files import read_text
from emucoll.harness.spec.user_text import quoted

VARIABLE = "NCCL_TOPO_FILE"
MAX_GPUS = MAX_NICS = 64
"""The most devices of one host. NCCL's NCCL_MAX_LOCAL_RANKS is 64."""
DEFAULT_SM, DEFAULT_NIC_MBPS = 90, 400_000

_GPU_CLASS, _NIC_CLASS, _BRIDGE_CLASS, _NVSWITCH_CLASS = "0x03", "0x02", "0x060400", "0x068000"
"""PCI class codes. Those of GPUs and NICs are prefixes."""
_LINKS_PER_NVSWITCH = (4, 5, 5, 4)
"""The 18 NVLinks of an H100 in an HGX board."""
_PCI_DEFAULTS = {
    "vendor": "0x0000",
    "device": "0x0000",
    "subsystem_vendor": "0x0000",
    "subsystem_device": "0x0000",
    "link_speed": "32.0 GT/s PCIe",
    "link_width": "16",
}
_CPU_DEFAULTS = {"arch": "x86_64", "vendor": "GenuineIntel", "familyid": "6", "modelid": "143"}
_ALL_CORES = ",".join(["ffffffff"] * 16)
"""NCCL binds a rank to the cores beside its GPU, which are not this machine's."""
_BUS_ID = re.compile(r"[0-9a-fA-F]{4}:[0-9a-fA-F]{2}:[0-9a-fA-F]{2}\.[0-9a-fA-F]")
_NIC_NAME = re.compile(r"[\w.:+-]{1,63}", re.ASCII)


class Topology(msgspec.Struct, frozen=True, kw_only=True):
    """One host. GPUs and NICs are in the order of their device numbers."""

    xml: str
    gpu_bus_ids: list[str]
    compute_capability: int
    nic_names: list[str]
    nic_mbps: list[int]
    assumed: list[str] = []
    """What the user's file leaves out, and what was assumed in its place."""


def host_topology(gpus: int) -> Topology:
    """Return the user's host if NCCL_TOPO_FILE is set, and else the built-in one with this number
    of GPUs. Raises UsageError.
    """
    return users_topology() or msgspec.structs.replace(_complete(_built_in_host(gpus)), assumed=[])


def users_topology() -> Topology | None:
    """Return the host of NCCL_TOPO_FILE; None if that is not set. Raises UsageError."""
    if not (file := os.environ.get(VARIABLE)):
        return None
    prefix = f"{VARIABLE} {quoted(file)}"
    # A dump has attributes without a name where the file that NCCL had read has a space before />.
    text = read_text(file, prefix).replace(' =""', "")
    try:
        return _complete(ElementTree.fromstring(text.strip()))
    except (ElementTree.ParseError, RecursionError) as error:
        raise UsageError(f"{prefix}: it is not valid XML: {error}") from None
    except UsageError as error:
        raise UsageError(
            f"{prefix}: {error}. Use the file that NCCL writes to NCCL_TOPO_DUMP_FILE on such a "
            f"host, or unset {VARIABLE} for the built-in host"
        ) from None


def _built_in_host(gpus: int) -> Element:
    """Return two sockets, with each GPU and its NIC under a PCIe switch of their own."""
    system = Element("system", version="1")
    sockets = [SubElement(system, "cpu", numaid=str(socket)) for socket in range(min(gpus, 2))]
    for gpu in range(gpus):
        domain, bus = gpu // 8, 0x10 * (gpu % 8 + 1)
        switch = sockets[2 * gpu // gpus]
        for offset, pci_class in ((0, _BRIDGE_CLASS), (2, "0x030200"), (3, "0x020700")):
            bus_id = f"{domain:04x}:{bus + offset:02x}:00.0"
            device = SubElement(switch, "pci", {"busid": bus_id, "class": pci_class})
            if pci_class == _BRIDGE_CLASS:
                switch = device
    return system


def _complete(system: Element) -> Topology:
    """Add what NCCL would detect on real hardware, and list the devices. Raises UsageError."""
    if system.tag != "system":
        raise UsageError(f"its outermost element is <{system.tag}>, but NCCL's is <system>")
    for cpu in system.iter("cpu"):
        cpu.attrib = _CPU_DEFAULTS | cpu.attrib | {"affinity": _ALL_CORES}
    for pci in system.iter("pci"):
        pci.attrib = _PCI_DEFAULTS | pci.attrib
    assumed = [*_add_gpus(system), *_add_nics(system)]
    gpus, nics = _number_gpus(system), _number_nics(system)
    ElementTree.indent(system, space="")
    return Topology(
        # NCCL's parser takes a space before /> for an attribute without a name.
        xml=ElementTree.tostring(system, encoding="unicode").replace(" />", "/>") + "\n",
        gpu_bus_ids=[pci.attrib["busid"] for pci, _ in gpus],
        compute_capability=_integer(gpus[0][1], "sm", DEFAULT_SM),
        nic_names=[net.attrib["name"] for net in nics],
        nic_mbps=[_integer(net, "speed", DEFAULT_NIC_MBPS) for net in nics],
        assumed=assumed,
    )


def _bare_devices(system: Element, pci_class: str) -> list[Element]:
    """Return the PCI devices of a class that the file only lists, as cloud providers' files do."""
    devices = system.iter("pci")
    return [pci for pci in devices if pci.get("class", "").startswith(pci_class) and not len(pci)]


def _add_gpus(system: Element) -> list[str]:
    """Describe the GPUs that are only listed, and return what was assumed."""
    bare = _bare_devices(system, _GPU_CLASS)
    for pci in bare:
        gpu = SubElement(pci, "gpu")
        for switch, links in enumerate(_LINKS_PER_NVSWITCH):
            target = f"0000:{0xF0 + switch:02x}:00.0"
            SubElement(gpu, "nvlink", target=target, count=str(links), tclass=_NVSWITCH_CLASS)
    return [f"its {len(bare)} GPUs are H100s on NVSwitches"] if bare else []


def _add_nics(system: Element) -> list[str]:
    """Describe the NICs that are only listed, and return what was assumed."""
    bare = _bare_devices(system, _NIC_CLASS)
    for number, pci in enumerate(bare):
        SubElement(SubElement(pci, "nic"), "net", name=f"emucoll{number}")
    return [f"its {len(bare)} NICs have {DEFAULT_NIC_MBPS // 1000} Gb/s each"] if bare else []


def _number_gpus(system: Element) -> list[tuple[Element, Element]]:
    """Number the GPUs from 0, and return each with its PCI device. Raises UsageError."""
    gpus = [(pci, gpu) for pci in system.iter("pci") for gpu in pci.findall("gpu")]
    if not 1 <= len(gpus) <= MAX_GPUS:
        raise UsageError(
            f"it has {len(gpus)} GPUs (a <gpu>, or a <pci> of class {_GPU_CLASS}…), expected 1 to "
            f"{MAX_GPUS}"
        )
    gpus.sort(key=lambda pair: _integer(pair[1], "dev", MAX_GPUS))
    for number, (pci, gpu) in enumerate(gpus):
        if not _BUS_ID.fullmatch(bus_id := pci.get("busid", "")):
            raise UsageError(
                f"a GPU has the busid {quoted(bus_id)}, expected one such as 0000:1a:00.0"
            )
        pci.set("busid", bus_id.lower())  # NCCL compares it as text
        gpu.attrib = {"sm": str(DEFAULT_SM), "gdr": "1"} | gpu.attrib | {"dev": str(number)}
        gpu.attrib.pop("rank", None)  # a dump has the ranks of the job that wrote it
    if len({pci.attrib["busid"] for pci, _ in gpus}) < len(gpus):
        raise UsageError("two GPUs have the same busid")
    return gpus


def _number_nics(system: Element) -> list[Element]:
    """Number the network devices from 0, and return them. Raises UsageError."""
    nets = sorted(system.iter("net"), key=lambda net: _integer(net, "dev", MAX_NICS))
    if not 1 <= len(nets) <= MAX_NICS:
        raise UsageError(
            f"it has {len(nets)} NICs (a <net>, or a <pci> of class {_NIC_CLASS}…), expected 1 to "
            f"{MAX_NICS}"
        )
    for number, net in enumerate(nets):
        if not _NIC_NAME.fullmatch(name := net.get("name", "")):
            raise UsageError(f"a <net> has the name {quoted(name)}, expected one such as mlx5_0")
        net.set("dev", str(number))
    return nets


def _integer(element: Element, attribute: str, default: int) -> int:
    """Return an attribute that is a whole number. Raises UsageError."""
    text = element.get(attribute, str(default)).strip()
    if not re.fullmatch("[0-9]{1,9}", text):
        raise UsageError(f"<{element.tag}> has {attribute}={quoted(text)}, expected a number")
    return int(text)
