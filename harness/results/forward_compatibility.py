"""Reads documents that newer releases of emucoll wrote, as far as this release can.

Keys keep their meaning from release to release, but a key may have new values: a new kind of fault,
resource or phase. An unknown string is kept unchanged; an object of an unknown type is left out. In
both cases a warning is added to the document. Every other mismatch is an error, as in a document of
this release.
"""

import types
from typing import Any, Literal, Protocol, TypeAlias, TypeVar, Union, get_args, get_origin

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.results.schema import Document, RunWarning
from emucoll.harness.spec.names import refuse_unknown
from emucoll.harness.spec.run import NO_ALLGATHER

NOT_KNOWN = "not-known"
"""The code of the warning that a document has values which this release does not know."""
_LEFT_OUT = object()
"""Stands for a value of an unknown type, which is left out of the document."""
_MAX_VALUES_NAMED = 5
"""The number of unknown values that the warning names; it only counts the rest."""
_EMPTY = (b"null", b"[]", b"{}")
"""JSON values that hold no information."""

AnyDocument = TypeVar("AnyDocument", bound=Document)
AnyStruct = TypeVar("AnyStruct", bound=msgspec.Struct)
_Unknown: TypeAlias = dict[str, list[str]]
"""The places in the document where each unknown value stands, by value."""


class AlgorithmNames(Protocol):
    """The names in a spec that refer to plans and algorithms."""

    @property
    def plan(self) -> str | None: ...  # noqa: D102
    @property
    def formation(self) -> str | None: ...  # noqa: D102
    @property
    def allgather(self) -> str | None: ...  # noqa: D102


def decode_newer(data: bytes, expected: type[AnyDocument]) -> AnyDocument:
    """Return the document in `data`, with a warning that lists the values which this release does
    not know.

    Raises msgspec.DecodeError if the document does not fit for another reason.
    """
    unknown: _Unknown = {}
    document = _convert_struct(msgspec.json.decode(data), expected, "", unknown)
    warning = RunWarning(code=NOT_KNOWN, text=_warning_text(unknown, writer_release(document)))
    document.warnings = [*document.warnings, warning]
    return document


def writer_release(document: Document) -> str:
    """Return the release of emucoll that wrote the document, as text."""
    environment = document.environment
    return "a newer emucoll" if environment is None else f"emucoll {environment.version}"


def unknown_names(spec: AlgorithmNames) -> list[str]:
    """Return the plan, or the formation and the AllGather, that `spec` names and this release does
    not have.
    """
    if spec.plan is not None:
        return [] if _is_known("plan", spec.plan) else [f"plan {spec.plan!r}"]
    found = []
    if spec.formation is not None and not _is_known("formation", spec.formation):
        found.append(f"formation {spec.formation!r}")
    if (
        spec.allgather
        and spec.allgather != NO_ALLGATHER
        and not _is_known("AllGather", spec.allgather)
    ):
        found.append(f"AllGather {spec.allgather!r}")
    return found


def _is_known(what: Literal["plan", "formation", "AllGather"], name: str) -> bool:
    """Return whether this release has a plan, formation or AllGather of this name."""
    try:
        refuse_unknown(what, name)
    except UsageError:
        return False
    return True


def unknown_keys(data: bytes, expected: type[msgspec.Struct]) -> list[str]:
    """Return the keys of the document in `data` that hold something and are no fields of
    `expected`.
    """
    known = {each.encode_name for each in msgspec.structs.fields(expected)}
    known.add(expected.__struct_config__.tag_field or "")
    parts = msgspec.json.decode(data, type=dict[str, msgspec.Raw])
    return [
        name for name, value in parts.items() if name not in known and bytes(value) not in _EMPTY
    ]


def _warning_text(unknown: _Unknown, writer: str) -> str:
    """Return the text of the warning about unknown values."""
    texts = []
    for word, places in list(unknown.items())[:_MAX_VALUES_NAMED]:
        more = f" and {len(places) - 1} more places" if len(places) > 1 else ""
        texts.append(f"{word!r} in {places[0]}{more}")
    if len(unknown) > _MAX_VALUES_NAMED:
        texts.append(f"{len(unknown) - _MAX_VALUES_NAMED} more words")
    return (
        f"this release does not know {', '.join(texts)}: shown as it stands, or left out; "
        f"{writer}, which wrote it, shows all"
    )


def _convert(value: Any, expected: Any, place: str, unknown: _Unknown) -> Any:
    """Convert `value` to the type `expected`, or return `_LEFT_OUT` if its type is not known."""
    try:
        return msgspec.convert(value, expected)
    except msgspec.ValidationError:
        form, arguments = get_origin(expected), get_args(expected)
        if form is Literal and isinstance(value, str):
            unknown.setdefault(value, []).append(place)
            return value
        if form in (Union, types.UnionType):
            return _convert_union(value, arguments, place, unknown)
        if form in (list, tuple) and isinstance(value, list) and arguments[1:] in ((), (...,)):
            items = (
                _convert(each, arguments[0], f"{place}[{at}]", unknown)
                for at, each in enumerate(value)
            )
            return form(each for each in items if each is not _LEFT_OUT)
        if form is dict and isinstance(value, dict):
            return {
                _convert(key, arguments[0], place, unknown): _convert(
                    each, arguments[1], f"{place}.{key}", unknown
                )
                for key, each in value.items()
            }
        if isinstance(expected, type) and issubclass(expected, msgspec.Struct):
            return _convert_struct(value, expected, place, unknown)
        raise


def _convert_union(value: Any, expected: tuple[Any, ...], place: str, unknown: _Unknown) -> Any:
    """Convert `value` to one of several types. Among structs with tags its tag decides; among other
    types the first one that has its form is used.
    """
    structs = [
        each for each in expected if isinstance(each, type) and issubclass(each, msgspec.Struct)
    ]
    if isinstance(value, dict) and structs:
        tag_field = structs[0].__struct_config__.tag_field
        if tag_field is None:
            return _convert(value, structs[0], place, unknown)
        tag = value.get(tag_field)
        for each in structs:
            if each.__struct_config__.tag == tag:
                return _convert(value, each, place, unknown)
        if isinstance(tag, str):
            unknown.setdefault(tag, []).append(f"{place}.{tag_field}")
            return None if type(None) in expected else _LEFT_OUT
    for each in expected:
        form = get_origin(each)
        if (form is Literal and isinstance(value, str)) or form is type(value):
            return _convert(value, each, place, unknown)
    return msgspec.convert(value, Union[expected])  # noqa: UP007  # raises, and says why


def _convert_struct(
    value: Any, expected: type[AnyStruct], place: str, unknown: _Unknown
) -> AnyStruct:
    """Convert a JSON object field by field. Raises msgspec.ValidationError if a required field is
    missing.
    """
    if not isinstance(value, dict):
        return msgspec.convert(value, expected)  # raises, and says why
    found = {}
    for each in msgspec.structs.fields(expected):
        inner = f"{place}.{each.encode_name}".removeprefix(".")
        taken: Any = _LEFT_OUT
        if each.encode_name in value:
            taken = _convert(value[each.encode_name], each.type, inner, unknown)
        if taken is not _LEFT_OUT:
            found[each.name] = taken
        elif each.required or each.encode_name in value:
            raise msgspec.ValidationError(f"Object missing required field `{inner}`")
    return expected(**found)
