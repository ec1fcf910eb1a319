"""Takes pickles apart and compares them, without running any of their code."""

import io
import pickle
import pickletools
from typing import Any, NamedTuple, TypeAlias

Value: TypeAlias = bool | int | float | str | bytes
_VALUE_OPCODES = {
    *("BININT", "BININT1", "BININT2", "LONG1", "BINFLOAT", "NEWTRUE", "NEWFALSE"),
    *("SHORT_BINUNICODE", "BINUNICODE", "SHORT_BINBYTES", "BINBYTES"),
}
_FRAME_BYTES, _HEADER_BYTES, _SMALLEST_FRAME = 9, 2, 4


class Parts(NamedTuple):
    """A pickle as plain values, and the opcodes around them."""

    structure: tuple[bytes, ...]
    """The opcodes before each value, and those after the last one."""
    values: list[Value]


def take_apart(blob: bytes) -> Parts:
    """Return the parts of a pickle. Its header and its frames are left out."""
    operations = list(pickletools.genops(blob))
    ends = [start for _, _, start in operations[1:]] + [len(blob)]
    structure, values = [bytearray()], []
    for (opcode, argument, start), end in zip(operations, ends, strict=True):
        if opcode.name in _VALUE_OPCODES:
            values.append(opcode.name == "NEWTRUE" if argument is None else argument)
            structure.append(bytearray())
        elif opcode.name not in ("PROTO", "FRAME"):
            structure[-1] += blob[start:end]
    return Parts(tuple(map(bytes, structure)), values)


def encode(value: Value) -> bytes:
    """Return the opcode with which Python pickles a value."""
    if isinstance(value, str | bytes):
        data = value.encode(errors="surrogatepass") if isinstance(value, str) else value
        short, long = (b"\x8c", b"X") if isinstance(value, str) else (b"C", b"B")
        if len(data) < 256:
            return short + bytes([len(data)]) + data
        return long + len(data).to_bytes(4, "little") + data
    return pickle.dumps(value, protocol=2)[_HEADER_BYTES:-1]


def with_header(body: bytes) -> bytes:
    """Return a whole pickle. It has a single frame, where Python starts one every 64 KiB."""
    frame = b"\x95" + len(body).to_bytes(8, "little") if len(body) >= _SMALLEST_FRAME else b""
    return bytes([0x80, pickle.DEFAULT_PROTOCOL]) + frame + body


def in_protocol_2(blob: bytes) -> bytes:
    """Return a pickle of `with_header` in the protocol that `torch.load` insists on. Its structure
    has to come from a pickle of that protocol.
    """
    structure, values = take_apart(blob)
    pieces = [b"\x80\x02", structure[0]]
    for value, opcodes in zip(values, structure[1:], strict=True):
        if isinstance(value, str):
            data = value.encode(errors="surrogatepass")
            pieces += (pickle.BINUNICODE, len(data).to_bytes(4, "little"), data, opcodes)
        else:
            pieces += (encode(value), opcodes)
    return b"".join(pieces)


def header_bytes(body_bytes: Any) -> Any:
    """Return what `with_header` adds to bodies of these sizes."""
    return _HEADER_BYTES + _FRAME_BYTES * (body_bytes >= _SMALLEST_FRAME)


class _Inert:
    """Stands in for any class or function, and keeps what the pickle does with it."""

    def __new__(cls, *arguments: object, **keywords: object) -> _Inert:
        instance = super().__new__(cls)
        instance.__dict__["history"] = [cls.__name__, arguments, keywords]
        return instance

    def __setstate__(self, state: object) -> None:
        self.__dict__["history"].append(state)

    def __setitem__(self, key: object, value: object) -> None:
        self.__setstate__((key, value))

    append = extend = __setstate__

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Inert) and self.__dict__ == other.__dict__

    def __hash__(self) -> int:
        return 0


class _InertUnpickler(pickle.Unpickler):
    def __init__(self, blob: bytes, classes: dict[str, type]) -> None:
        super().__init__(io.BytesIO(blob))
        self._classes = classes

    def find_class(self, module: str, name: str) -> type:
        full_name = f"{module}.{name}"
        if full_name not in self._classes:
            self._classes[full_name] = type(full_name, (_Inert,), {})
        return self._classes[full_name]


def are_equal(first: bytes, second: bytes) -> bool:
    """Return whether two pickles hold equal objects. Their bytes can differ all the same, because a
    pickle refers back to an object that occurs twice.
    """
    classes: dict[str, type] = {}
    try:
        return first == second or bool(
            _InertUnpickler(first, classes).load() == _InertUnpickler(second, classes).load()
        )
    except pickle.UnpicklingError, RecursionError, TypeError, AttributeError, EOFError:
        return False
