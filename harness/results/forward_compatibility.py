"""Reads results that newer releases of emucoll wrote, as far as this release can.

Keys keep their meaning from release to release, but a key may have new values: a new kind of fault,
resource or phase. An unknown string is kept unchanged; an object of an unknown type is left out. In
both cases a warning is added to the result. Every other mismatch is an error.
"""

import types
from typing import Any, Literal, TypeAlias, Union, get_args, get_origin

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.results.schema import Document, RunWarning
from emucoll.harness.spec.names import check_known_name
from emucoll.harness.spec.run import NO_ALLGATHER
from emucoll.harness.spec.workloads import workload_type

NOT_KNOWN = "not-known"
"""The code of the warning that a result has values which this release does not know."""
_LEFT_OUT = object()
"""Stands for a value of an unknown type, which is left out of the result."""
_MAX_VALUES_NAMED = 5
"""The number of unknown values that the warning names; it only counts the rest."""
_EMPTY_JSON = (b"null", b"[]", b"{}")
"""JSON values that hold no information."""

_Unknown: TypeAlias = dict[str, list[str]]
"""The JSON paths at which each unknown value occurs, by value."""


def decode_newer[AnyDocument: Document](data: bytes, expected: type[AnyDocument]) -> AnyDocument:
    """Decode a result that a newer release wrote, and add a warning that lists the values which
    this release does not know.

    Raises msgspec.DecodeError if the JSON does not fit `expected` for another reason.
    """
    unknown: _Unknown = {}
    result = _convert_struct(msgspec.json.decode(data), expected, json_path="", unknown=unknown)
    warning = RunWarning(code=NOT_KNOWN, text=_warning_text(unknown, writer_release(result)))
    result.warnings = [*result.warnings, warning]
    return result


def writer_release(result: Document) -> str:
    """Return the release of emucoll that wrote the result, as text for a message."""
    environment = result.environment
    return "a newer emucoll" if environment is None else f"emucoll {environment.version}"


def unknown_names(spec: msgspec.Struct) -> list[str]:
    """Return the plan, or the formation and the AllGather, that `spec` names and this release does
    not have, each as text such as `plan 'nccl-3.0'`.
    """
    fields = msgspec.structs.asdict(spec)
    workload, unknown = workload_type(fields), []
    for kind in ("plan", "formation", "AllGather"):
        name = fields[kind.lower()]
        try:
            if name not in (None, "", NO_ALLGATHER) and workload.supports(kind.lower()):
                check_known_name(kind, name)  # raises UsageError for an unknown name
        except UsageError:
            unknown.append(f"{kind} {name!r}")
    return unknown


def unknown_keys(data: bytes, expected: type[msgspec.Struct]) -> list[str]:
    """Return the top-level keys of the JSON in `data` that are not empty and are no fields of
    `expected`.
    """
    known = {field.encode_name for field in msgspec.structs.fields(expected)}
    # msgspec does not list the key of the tag, such as "schema", among the fields.
    known.add(expected.__struct_config__.tag_field or "")
    members = msgspec.json.decode(data, type=dict[str, msgspec.Raw])
    return [
        name
        for name, value in members.items()
        if name not in known and bytes(value) not in _EMPTY_JSON
    ]


def _warning_text(unknown: _Unknown, writer: str) -> str:
    """Return the warning about values in a result that this release does not know. `unknown` maps
    each to the JSON paths at which it occurs, and `writer` names the newer release that wrote them.
    """
    texts = []
    for value, json_paths in list(unknown.items())[:_MAX_VALUES_NAMED]:
        more = f" and {len(json_paths) - 1} more places" if len(json_paths) > 1 else ""
        texts.append(f"{value!r} in {json_paths[0]}{more}")
    if len(unknown) > _MAX_VALUES_NAMED:
        texts.append(f"{len(unknown) - _MAX_VALUES_NAMED} more values")
    return (
        f"This release does not know {', '.join(texts)}. Unknown values are shown as they are, or "
        f"left out. To see everything, use {writer}, which wrote this result."
    )


def _convert(value: Any, expected: Any, json_path: str, unknown: _Unknown) -> Any:
    """Convert a JSON value to the type `expected` like `msgspec.convert`, but tolerate unknown
    literals and tags, and record their paths in `unknown`. Return `_LEFT_OUT` for an object with an
    unknown tag.
    """
    try:
        return msgspec.convert(value, expected)
    except msgspec.ValidationError:
        # Descend into the value to find the part that does not fit.
        origin, arguments = get_origin(expected), get_args(expected)
        if origin is Literal and isinstance(value, str):
            unknown.setdefault(value, []).append(json_path)
            return value  # an unknown string is kept as it is
        if origin in (Union, types.UnionType):
            return _convert_union(value, arguments, json_path, unknown)
        is_homogeneous = arguments[1:] in ((), (...,))  # list[T] or tuple[T, ...]
        if origin in (list, tuple) and isinstance(value, list) and is_homogeneous:
            items = (
                _convert(item, arguments[0], f"{json_path}[{index}]", unknown)
                for index, item in enumerate(value)
            )
            return origin(item for item in items if item is not _LEFT_OUT)
        if origin is dict and isinstance(value, dict):
            key_type, item_type = arguments
            return {
                _convert(key, key_type, json_path, unknown): _convert(
                    item, item_type, f"{json_path}.{key}", unknown
                )
                for key, item in value.items()
            }
        if isinstance(expected, type) and issubclass(expected, msgspec.Struct):
            return _convert_struct(value, expected, json_path, unknown)
        raise


def _convert_union(value: Any, members: tuple[Any, ...], json_path: str, unknown: _Unknown) -> Any:
    """Convert a JSON value to one of a union's `members`: for tagged structs the one with its tag,
    otherwise the first of its JSON type. An unknown tag is recorded in `unknown`, and the value
    becomes None if the union allows that, else `_LEFT_OUT`.
    """
    structs = [
        member
        for member in members
        if isinstance(member, type) and issubclass(member, msgspec.Struct)
    ]
    if isinstance(value, dict) and structs:
        tag_field = structs[0].__struct_config__.tag_field
        if tag_field is None:  # msgspec allows only one struct in a union without tags
            return _convert(value, structs[0], json_path, unknown)
        tag = value.get(tag_field)
        for member in structs:
            if member.__struct_config__.tag == tag:
                return _convert(value, member, json_path, unknown)
        if isinstance(tag, str):
            unknown.setdefault(tag, []).append(f"{json_path}.{tag_field}")
            return None if type(None) in members else _LEFT_OUT
    # No struct applies. A string may fit a Literal, a list a list[T], and an object a dict[K, V].
    for member in members:
        origin = get_origin(member)
        if (origin is Literal and isinstance(value, str)) or origin is type(value):
            return _convert(value, member, json_path, unknown)
    return msgspec.convert(value, Union[members])  # noqa: UP007 # raises with msgspec's message


def _convert_struct[AnyStruct: msgspec.Struct](
    value: Any, expected: type[AnyStruct], json_path: str, unknown: _Unknown
) -> AnyStruct:
    """Convert a JSON object at `json_path` to the struct `expected`, field by field. Values that
    only a newer release knows are recorded in `unknown`. Raises msgspec.ValidationError if a
    required field is missing, or if a field holds an object of an unknown type (`_LEFT_OUT`).
    """
    if not isinstance(value, dict):
        return msgspec.convert(value, expected)  # raises with msgspec's message
    fields = {}
    for field in msgspec.structs.fields(expected):
        field_path = f"{json_path}.{field.encode_name}".removeprefix(".")
        converted: Any = _LEFT_OUT
        if field.encode_name in value:
            converted = _convert(value[field.encode_name], field.type, field_path, unknown)
        if converted is not _LEFT_OUT:
            fields[field.name] = converted
        elif field.required or field.encode_name in value:
            raise msgspec.ValidationError(f"Object missing required field `{field_path}`")
    return expected(**fields)
