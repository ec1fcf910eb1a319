"""Generates the reference of the Python interface from its docstrings."""

import re
import textwrap
from itertools import takewhile

import griffe

from docs.tools.sources import parse_module

INTRODUCTION = """\
# Python interface

<!-- Generated from docstrings by `make reference`. -->

This page lists what your own code can import from emucoll. The attributes of a result have the \
same names as the keys in its [JSON](json.md).
"""
SECTIONS: dict[str, dict[str, str]] = {
    "Running emucoll": {
        "emucoll.api": "",
        "emucoll.api:spec": "",
        "emucoll.api:specs": "",
        "emucoll.api:run": "",
        "emucoll.api:sweep": "",
        "emucoll.api:fuzz": "",
        "emucoll.api:law": "",
        "emucoll.api:profile": "",
        "emucoll.api:project": "",
        "emucoll.api:compare": "",
        "emucoll.api:check": "",
        "emucoll.api:Progress": "",
    },
    "Testing with pytest": {
        "emucoll.testing": "",
        "emucoll.testing:Emucoll": "run runs fuzz check law",
        "emucoll.testing:EmucollWarning": "",
    },
    "Formations": {
        "emucoll.formation.base:Formation": "server windowable unformed_descriptors "
        "formed_descriptors listeners store_clients_per_host ranks_per_root form provide_addresses",
        "emucoll.rank:Rank": "rank network clock random span peer kept",
        "emucoll.rank:Job": "nranks comm store roots deadline_s keeps_store hosts leaders host "
        "host_ranks max_host_ranks",
        "emucoll.rank:Ring": "next prev listener",
        "emucoll.formation.base:connect_bootstrap": "",
        "emucoll.formation.base:accept_bootstrap": "",
        "emucoll.formation.base:listen_on_host": "",
        "emucoll.formation.base:connect_on_host": "",
        "emucoll.formation.store_client:StoreClient": "open set add get multi_get wait close",
        "emucoll.wire.address:ADDRESS_BYTES": "",
        "emucoll.wire.address:pack_address": "",
        "emucoll.wire.address:unpack_address": "",
    },
    "The network and the clock": {
        "emucoll.net.base:Network": "listen connect",
        "emucoll.net.base:Listener": "address accept close",
        "emucoll.net.base:Channel": "send recv recv_some flush close",
        "emucoll.net.base:Clock": "now sleep",
    },
    "AllGathers": {
        "emucoll.collectives.comm:Comm": "rank nranks have host_ranks hosts leaders host send recv "
        "sendrecv wrap",
        "emucoll.collectives.blocks:Blocks": "ranges",
        "emucoll.collectives.schedule:Schedule": "name text frames flow lanes rounds peers reach "
        "exchanges traffic",
        "emucoll.collectives.schedule:Transfer": "to sends receives blocks lane",
    },
    "Plans": {
        "emucoll.plans.steps:Plan": "name text formation steps listeners p2p channels",
        "emucoll.plans.steps:Gather": "phase schedule record_bytes addresses",
        "emucoll.plans.steps:Published": "listener at",
        "emucoll.plans.steps:Lookup": "phase",
        "emucoll.plans.steps:Barrier": "phase",
        "emucoll.plans.steps:HostGather": "phase record_bytes",
        "emucoll.plans.steps:MeasuredWork": "phase text cpu_s",
        "emucoll.plans.steps:Local": "phase work",
        "emucoll.plans.local:LocalWork": "name text iterations data code per_channel",
        "emucoll.plans.local:Extent": "nranks ranks_per_host channels hosts",
    },
    "Policies for fault tolerance": {
        "emucoll.faulttolerance.views:Policy": "",
        "emucoll.faulttolerance.views:Situation": "now_s heard_s asks last",
        "emucoll.faulttolerance.views:Limits": "required join_timeout_s heartbeat_timeout_s",
        "emucoll.faulttolerance.views:ViewRequest": "member since_s",
        "emucoll.faulttolerance.views:Member": "replica step incarnation failures epoch",
        "emucoll.faulttolerance.views:View": "epoch members",
    },
}
"""By heading, the modules and names to describe. A class comes with the members that users need."""
_EXAMPLE_PAGES = {
    "Formation": "[Write a formation](../guides/write-a-formation.md)",
    "Rank": "[Write a formation](../guides/write-a-formation.md)",
    "Comm": "[Write an AllGather](../guides/write-an-allgather.md)",
    "Plan": "[Plans](../topics/plans.md#write-your-own-plan)",
}
"""The classes whose docstring ends with an example like one that the manual already has."""
_DEFINED_IN = {"emucoll.api": "emucoll.harness.api", "emucoll.testing": "emucoll.harness.plugin"}


def render() -> str:
    """Return the page."""
    blocks = [INTRODUCTION.rstrip()]
    for heading, entries in SECTIONS.items():
        blocks.append(f"## {heading}")
        for path, members in entries.items():
            blocks += _describe(path, members.split())
    return "\n\n".join(filter(None, blocks)) + "\n"


def _describe(path: str, members: list[str]) -> list[str]:
    """Return the Markdown blocks for `module` or `module:name`."""
    module, _, name = path.partition(":")
    if not name:
        return _docstring_blocks(parse_module(module))
    described = parse_module(_DEFINED_IN.get(module, module))[name]
    declaration = f"from {module} import {name}"
    if isinstance(described, griffe.Function):
        declaration += f"\n\n{_signature(described)}"
    items = [_describe_member(described[member]) for member in members]
    blocks = _docstring_blocks(described)
    if name in _EXAMPLE_PAGES:
        blocks = list(takewhile(lambda block: not block.startswith("Example"), blocks))
        blocks.append(f"{_EXAMPLE_PAGES[name]} has an example.")
    return [f"### {name}", _code(declaration), *blocks, "\n".join(items)]


def _describe_member(member: griffe.Attribute | griffe.Function) -> str:
    if isinstance(member, griffe.Function):
        declaration = _signature(member)
    else:
        declaration = f"{member.name}: {member.annotation}" if member.annotation else member.name
        if member.value is not None and "class-attribute" in member.labels:
            declaration += f" = {member.value}"
    summary = next(iter(_docstring_blocks(member)), None)
    return f"- `{declaration}`" + (f"<br>{summary}" if summary else "")


def _signature(function: griffe.Function) -> str:
    """Return the call of a function, with the names and defaults of its parameters."""
    parameters = []
    for parameter in function.parameters:
        if parameter.kind is griffe.ParameterKind.var_keyword:
            parameters.append(f"**{parameter.name}")
        elif parameter.name not in ("self", "cls"):
            default = "" if parameter.default is None else f"={parameter.default}"
            parameters.append(f"{parameter.name}{default}")
    name, returned = function.name, str(function.returns).strip("'")
    if "classmethod" in function.labels and function.parent is not None:
        name = f"{function.parent.name}.{name}"
    awaited = re.fullmatch(r"Awaitable\[(.*)\]", returned)
    prefix = "await " if awaited or "async" in function.labels else ""
    returned = awaited[1] if awaited else returned
    suffix = "" if returned in ("None", "object") else f" -> {returned}"
    return f"{prefix}{name}({', '.join(parameters)}){suffix}"


def _docstring_blocks(documented: griffe.Object) -> list[str]:
    """Return the paragraphs of a docstring on one line each, and its indented parts as code."""
    if documented.docstring is None:
        return []
    blocks = []
    for part in re.finditer(r"(?m)^(?: {4}.*\n+)+|^(?:\S.*\n)+", f"{documented.docstring.value}\n"):
        is_code = part[0].startswith(" ")
        blocks.append(_code(textwrap.dedent(part[0])) if is_code else " ".join(part[0].split()))
    return blocks


def _code(text: str) -> str:
    return f"```python\n{text.strip()}\n```"
