"""Every key of real JSON is in the reference, in the table to which the page's links lead."""

import json
import re
from collections.abc import Iterator
from typing import Any

from tests.cli.command import CHECKOUT
from tests.cli.in_process import in_process

COMMON = "keys-in-every-document"
COMMANDS = (
    "diagnose examples/failed-job.log",
    "compare examples/logs/late-node",
    "ft run --world virtual --replicas 3 --ranks-per-replica 1 --steps 8 --heartbeat-timeout 1s "
    "--inject replica=1:kill@500ms,back=1s",
)
Types = dict[str, dict[str, str]]
"""The type of each key in words, by the anchor of its section."""


def anchor(heading: str) -> str:
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def read_reference() -> Types:
    page = (CHECKOUT / "docs/reference/json.md").read_text()
    sections: Types = {}
    for heading, text in re.findall(r"^##+ (.*)\n((?:(?!#).*\n)*)", page, re.M):
        base = re.search(r"in addition to those of .*\(#(.*)\)", text)
        inherited = sections[base[1]] if base else sections[COMMON] if "/1" in heading else {}
        sections[anchor(heading)] = inherited | {
            key.strip("`"): words
            for keys, words in re.findall(r"^\| (`.*?) \| (.*?) \|", text, re.M)
            for key in keys.split(", ")
        }
    return sections


def undocumented(value: Any, words: str, path: str, sections: Types) -> Iterator[str]:
    """Yield the paths of the keys in `value` that its type, `words`, does not lead to."""
    if isinstance(value, list):
        for item in value:
            yield from undocumented(item, words, f"{path}[]", sections)
    elif isinstance(value, dict) and re.search(r"\bmaps? of", words):
        for item in value.values():
            yield from undocumented(item, re.sub(r"maps? of", "", words, count=1), path, sections)
    elif isinstance(value, dict):
        linked = [sections[target] for target in re.findall(r"\(#(.*?)\)", words)]
        types = max(linked, key=lambda types: len(types.keys() & value.keys()), default={})
        for key, item in value.items():
            if key in types:
                yield from undocumented(item, types[key], f"{path}.{key}", sections)
            else:
                yield f"{path}.{key}"


def test_the_reference_has_every_key_of_real_documents() -> None:
    stored = sorted((CHECKOUT / "tests/released").rglob("*.json"))
    documents = [json.loads(file.read_text()) for file in stored if "speedscope" not in file.name]
    documents += [in_process(*command.split(), "--json").document for command in COMMANDS]
    assert len({document["schema"] for document in documents}) >= 10
    assert all(document["ok"] for document in documents[-len(COMMANDS) :])

    sections = read_reference()
    missing = {
        path
        for document in documents
        for path in undocumented(
            document, f"(#{anchor(document['schema'])})", document["schema"], sections
        )
    }
    assert not missing
