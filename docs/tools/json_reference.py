"""Generates the reference of emucoll's JSON from the msgspec schemas and their docstrings.

Only the first paragraph of a docstring is shown, so later ones can be about the implementation.
"""

import inspect
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import cache

import click
from msgspec import inspect as types

from docs.tools.sources import parse_module
from emucoll.harness.cli.commands import commands
from emucoll.harness.cli.decorator import Command
from emucoll.harness.results.file_names import PIDS_FILE, RENDEZVOUS_FILE
from emucoll.harness.results.schema import Document
from emucoll.harness.results.storage import Pids, Rendezvous
from emucoll.harness.runtime.artifacts.snapshot import Answer
from emucoll.harness.scaling.profile.samples import Samples

INTRODUCTION = """\
# JSON

<!-- Generated from the schemas' docstrings by `make reference`. -->

This page lists the keys of every JSON document that emucoll prints or stores. \
[Output](output.md) explains the conventions, the [phases](output.md#phases) and the \
[warning codes](output.md#warnings).

A *map* is a JSON object whose keys depend on the data. In the heading of a table, `[]` marks \
the entries of a list. Keys whose names explain them have no description.

These keys occur in many objects, and mean the following unless their table gives another:"""
_RECURRING_KEYS = {
    "n": "The number of ranks.",
    "location": "The line, as `file:line`.",
    "code": "The text of the line.",
    "user_location": "The line of your own code that led there. It is `null` if no code of yours "
    "was running.",
}
SPEC_INTRODUCTION = """\
## The `spec` key

`spec` records the options of a command. Most of its keys are named after an option, which \
[Commands](commands.md) explains. For example, `record_bytes` is `--record-bytes`, and \
`deadline_s` is `--deadline` in seconds. Such a key is `null` if the option was not given and has \
no fixed default."""
_COMMON_HEADING = "Keys in every document"
_ORDER = (
    *("run", "doctor", "stacks", "names", "sweep", "runs", "history", "profile", "check"),
    *("baseline", "project", "calibrate", "validate", "gallery", "ett", "ft", "ft-grid", "ft-fuzz"),
    *("ft-coordinator", "diagnose", "compare", "lab", "report", "export"),
)
"""A type that several documents share is described under the first of them."""
_FILES: dict[type, str] = {
    Answer: Answer.schema,
    Samples: Samples.schema,
    Pids: PIDS_FILE,
    Rendezvous: RENDEZVOUS_FILE,
}
"""The headings of the JSON files that lack the keys of a Document."""
_DESCRIBED_BY_THEIR_KEY = {
    "": "environment error error.waiting[] error.stacks",
    "run": "formation allgathers[] wrong_blocks[] phases[] full_queues[] restarts[] groups[] "
    "store_content hosts[] repeats[] library.allgathers[] program recovery "
    "recovery.faults[] recovery.last_calls[] script script.processes[] "
    "script.busy_lines[] fails[] spec.launch spec.plan_file",
    "runs": "runs[] history[]",
    "profile": "verdict.experiment target_run stacks_at_target[] advice[] inputs[] prediction",
    "check": "evidence spec.runs[] spec.gates[]",
    "project": "plans[] plans[].groups[] carried[] fails[] published[]",
    "validate": "scoreboard[]",
    "gallery": "stories[].own[] stories[].changes[]",
    "ett": "points[].worth[]",
    "ft": "failures[] evictions",
    "ft-grid": "musts[]",
    "ft-fuzz": "violations[].crash search script_search",
    "ft-coordinator": "breaks",
    "diagnose": "lines[] timeline[] read[]",
    "compare": "operands[] troubles[] ranks[] files[] communicators[] "
    "communicators[].late_groups[]",
    "report": "missing[]",
    "export": "ranks[] servers[]",
}
"""By document, the objects whose first sentence only repeats the description of their key."""
_NOUNS: dict[type[types.Type], str] = {
    types.BoolType: "boolean",
    types.IntType: "integer",
    types.FloatType: "number",
    types.StrType: "string",
}
_JSON_CONSTANTS = {"None": "`null`", "True": "`true`", "False": "`false`"}


def render() -> str:
    """Return the page."""
    return _Reference().render()


class _Reference:
    """The sections of the page. Each struct has one, which is named after its first use."""

    def __init__(self) -> None:
        # This imports every command, and with it every subclass of Document.
        self._commands = dict(_all_commands(commands))
        documents = [
            cls for cls in Document.__subclasses__() if cls.__module__.startswith("emucoll.")
        ]
        documents.sort(key=lambda cls: _ORDER.index(_short_name(cls.schema)))
        self._top_level: dict[type, str] = {
            Document: _COMMON_HEADING,
            **{cls: cls.schema for cls in documents},
            **_FILES,
        }
        self._headings = dict(self._top_level)
        self._nested: dict[type, list[type]] = {}
        for cls, heading in self._top_level.items():
            prefix = "" if cls is Document else f"{_short_name(heading)}: "
            fields = [field for field in self._own_fields(cls) if field.name != "spec"]
            self._nested[cls] = list(self._name_sections(fields, prefix))

        self._spec_sections: list[type] = []
        self._command_of_spec: dict[type, Command] = {}
        for cls in documents:
            [spec] = [field for field in _struct(cls).fields if field.name == "spec"]
            added = list(self._name_sections([spec], f"{_short_name(cls.schema)}: "))
            self._spec_sections += added
            if added:
                self._command_of_spec[added[0]] = self._commands[self._printed_by(cls)[0]]

    def render(self) -> str:
        recurring = (f"- `{key}`: {meaning}" for key, meaning in _RECURRING_KEYS.items())
        blocks = [INTRODUCTION, "\n".join(recurring)]
        for cls, nested in self._nested.items():
            blocks += self._section(cls, "##")
            for inner in nested:
                blocks += self._section(inner, "###")
        blocks.append(SPEC_INTRODUCTION)
        for cls in self._spec_sections:
            blocks += self._section(cls, "###")
        return "\n\n".join(filter(None, blocks)) + "\n"

    def _name_sections(
        self, fields: Iterable[types.Field], prefix: str, parent: str = ""
    ) -> Iterator[type]:
        """Give a heading to each struct below `fields` that has none yet, and yield the struct."""
        for field in fields:
            for path, struct in _structs_in(field.type, parent + field.encode_name):
                if struct.cls not in self._headings:
                    variant = f" ({struct.tag})" if struct.tag else ""
                    self._headings[struct.cls] = f"{prefix}`{path}`{variant}"
                    yield struct.cls
                    yield from self._name_sections(struct.fields, prefix, f"{path}.")

    def _described_base(self, cls: type) -> type | None:
        return next((base for base in cls.__mro__[1:] if base in self._headings), None)

    def _own_fields(self, cls: type) -> list[types.Field]:
        """Return the fields that the section of a base class does not describe already."""
        base = self._described_base(cls)
        inherited = () if base is None else _struct(base).fields
        return [field for field in _struct(cls).fields if field not in inherited]

    def _printed_by(self, cls: type) -> list[str]:
        """Return the commands that print this document, the one that it is named after first."""
        names = [name for name, command in self._commands.items() if command.document is cls]
        return sorted(names, key=lambda name: (f".{name}/" not in self._headings[cls], name))

    def _section(self, cls: type, level: str) -> list[str]:
        blocks = [f"{level} {self._headings[cls]}"]
        if printers := self._printed_by(cls):
            links = (f"[`emucoll {name}`](commands.md#emucoll-{_slug(name)})" for name in printers)
            blocks.append(f"Printed by {_join(list(links), 'and')}.")
        summary = _summary(inspect.getdoc(cls) or "")
        document, _, path = self._headings[cls].rpartition(": ")
        if path.strip("`") in _DESCRIBED_BY_THEIR_KEY.get(document, "").split():
            summary = summary.partition(". ")[2]
        base = self._described_base(cls)
        if base is not None and base is not Document:
            link = f"[{self._headings[base]}](#{_slug(self._headings[base])})"
            summary += f" This object has all keys of {link}, and also the keys below."
        blocks.append(summary.strip())

        struct, fields = _struct(cls), self._own_fields(cls)
        rows = []
        if cls is Document:
            rows.append(("`schema`", "string", _meaning(cls, "schema")))
        elif struct.tag_field is not None and base is None:
            rows.append((f"`{struct.tag_field}`", f'`"{struct.tag}"`', ""))
        options: list[tuple[str, str, str]] = []
        for field in fields:
            meaning = _meaning(cls, field.name)
            if meaning == _RECURRING_KEYS.get(field.encode_name):
                meaning = ""
            row = f"`{field.encode_name}`", self._in_words(field.type), meaning
            is_option = cls in self._command_of_spec and _has_option(
                self._command_of_spec[cls], field.name
            )
            (options if is_option else rows).append(row)
        if options:
            blocks.append(_keys_by_type("Keys that are named after an option", options))
        if any(meaning for _, _, meaning in rows):
            blocks.append(_table(("Other key" if options else "Key", "Type", "Meaning"), rows))
        elif rows:
            blocks.append(_keys_by_type("Keys", rows))
        return blocks

    def _in_words(self, info: types.Type, plural: bool = False) -> str:
        """Return a type as a reader of JSON would name it, such as "list of integers"."""
        ending = "s" if plural else ""
        match info:
            case types.UnionType() | types.LiteralType():
                words = _join(list(self._alternatives(info, plural)), "or")
                # Without the comma, null would seem to be allowed within the list.
                return re.sub(r"( of \w+) or `null`", r"\1, or `null`", words)
            case types.NoneType():
                return "`null`"
            case types.StructType():
                is_variant = info.tag is not None and info.cls not in self._top_level
                noun = f"{info.tag} object" if is_variant else "object"
                return f"[{noun}{ending}](#{_slug(self._headings[info.cls])})"
            case types.CollectionType():
                return f"list{ending} of {self._in_words(info.item_type, plural=True)}"
            case types.DictType():
                return f"map{ending} of {self._in_words(info.value_type, plural=True)}"
            case types.TupleType(item_types=(first, second)) if first == second:
                return f"pair{ending} of {self._in_words(first, plural=True)}"
            case types.NamedTupleType():
                return f"`[{', '.join(field.name for field in info.fields)}]` list{ending}"
        return _NOUNS[type(info)] + ending

    def _alternatives(self, info: types.Type, plural: bool) -> Iterator[str]:
        if isinstance(info, types.UnionType):
            for member in info.types:
                yield from self._alternatives(member, plural)
        elif isinstance(info, types.LiteralType):
            yield from (f'`"{value}"`' for value in info.values)
        else:
            yield self._in_words(info, plural)


def _all_commands(group: click.Group, prefix: str = "") -> Iterator[tuple[str, Command]]:
    """Yield the commands that print a document, with names such as `run` and `ft fuzz`."""
    context = click.Context(group, **group.context_settings)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from _all_commands(command, f"{prefix}{name} ")
        elif isinstance(command, Command):
            yield prefix + name, command


def _has_option(command: Command, key: str) -> bool:
    """Return whether the command has an option after which the key is named."""
    name = key.removesuffix("_s").replace("_", "-")
    flags = {flag for param in command.params for flag in (*param.opts, *param.secondary_opts)}
    return f"--{name}" in flags


@cache
def _struct(cls: type) -> types.StructType:
    info = types.type_info(cls)
    assert isinstance(info, types.StructType)
    return info


def _structs_in(info: types.Type, path: str) -> Iterator[tuple[str, types.StructType]]:
    """Yield the structs that a value of this type can be or contain, each with its path."""
    match info:
        case types.StructType():
            yield path, info
        case types.UnionType():
            for member in info.types:
                yield from _structs_in(member, path)
        case types.CollectionType():
            yield from _structs_in(info.item_type, f"{path}[]")
        case types.DictType():
            yield from _structs_in(info.value_type, f"{path}.*")


def _meaning(cls: type, attribute: str) -> str:
    """Return the summary of an attribute's docstring, from the class that declares it."""
    owner = next(base for base in cls.__mro__ if attribute in inspect.get_annotations(base))
    docstring = parse_module(owner.__module__)[owner.__name__][attribute].docstring
    return "" if docstring is None else _summary(docstring.value)


def _summary(docstring: str) -> str:
    """Return the first paragraph on one line, with Python's constants spelled as in JSON."""
    paragraph = " ".join(docstring.partition("\n\n")[0].split())
    return re.sub(r"\b(None|True|False)\b", lambda word: _JSON_CONSTANTS[word[0]], paragraph)


def _keys_by_type(heading: str, rows: Iterable[tuple[str, str, str]]) -> str:
    """Return a compact table of keys that need no explanation, with one row for each type."""
    keys = defaultdict(list)
    for key, type_in_words, _ in rows:
        keys[type_in_words].append(key)
    return _table((heading, "Type"), [(", ".join(names), words) for words, names in keys.items()])


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = (head, ["---"] * len(head), *rows)
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def _join(words: Sequence[str], conjunction: str) -> str:
    return f"{', '.join(words[:-1])} {conjunction} {words[-1]}" if len(words) > 1 else words[0]


def _short_name(schema: str) -> str:
    return schema.removeprefix("emucoll.").partition("/")[0]


def _slug(heading: str) -> str:
    """Return the anchor that both GitHub and MkDocs give a heading."""
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
