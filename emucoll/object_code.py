"""Loads the ELF object code of a compiled loop into this process, without LLVM.

LLVM's own loader takes 0.1 s to import, and 5 MiB in every worker. For x86-64 little is needed: the
compiler uses the large code model, in which every reference is an absolute 64-bit address.
"""

import ctypes
import mmap
import struct
from typing import NamedTuple

# The structures and constants of <elf.h>.
_HEADER = struct.Struct("<18xH20xQ12xH")  # e_machine, e_shoff and e_shnum
_SECTION = struct.Struct("<4xIQ8xQQIIQ8x")
_SYMBOL = struct.Struct("<I2xHQ8x")  # st_name, st_shndx and st_value
_RELOCATION = struct.Struct("<QIIq")  # r_offset, the type, the symbol and r_addend
_EM_X86_64, _R_X86_64_64, _SHF_WRITE = 62, 1, 1
_SHT_SYMTAB, _SHT_RELA, _SHT_X86_64_UNWIND = 2, 4, 0x70000001

_libc = ctypes.CDLL(None, use_errno=True)
_images: list[mmap.mmap] = []
"""The loaded code, which is never freed."""


class _Section(NamedTuple):
    kind: int
    flags: int
    offset: int
    size: int
    link: int
    info: int
    alignment: int

    def content(self, code: bytes) -> bytes:
        return code[self.offset : self.offset + self.size]


def load(code: bytes, symbol: str) -> int | None:
    """Load object code, and return the address of its function `symbol`. Return None if the code
    needs more than this loader does, or if the system refuses to run it.
    """
    machine, table, count = _HEADER.unpack_from(code)
    if machine != _EM_X86_64:
        return None
    rows = code[table : table + count * _SECTION.size]
    sections = [_Section(*row) for row in _SECTION.iter_unpack(rows)]
    # The file is used as it is, so each section must be constant, and aligned where it lies.
    used = (section for section in sections if section.size)
    if any(part.flags & _SHF_WRITE or part.offset % (part.alignment or 1) for part in used):
        return None
    image = mmap.mmap(-1, len(code), mmap.MAP_PRIVATE)
    image[:] = code
    base = ctypes.addressof(ctypes.c_char.from_buffer(image))
    symbols = _find_symbols(code, sections, base)
    for section in sections:
        # Nothing unwinds the stack of a loop, so the tables for that are left as they are.
        if section.kind != _SHT_RELA or sections[section.info].kind == _SHT_X86_64_UNWIND:
            continue
        for offset, kind, index, addend in _RELOCATION.iter_unpack(section.content(code)):
            _, address = symbols[index]
            if kind != _R_X86_64_64 or address is None:
                return None
            struct.pack_into("<Q", image, sections[section.info].offset + offset, address + addend)
    size = ctypes.c_size_t(len(code))
    if _libc.mprotect(ctypes.c_void_p(base), size, mmap.PROT_READ | mmap.PROT_EXEC):
        return None
    _images.append(image)
    return dict(symbols)[symbol]


def _find_symbols(code: bytes, sections: list[_Section], base: int) -> list[tuple[str, int | None]]:
    """Return the name and address of each symbol, for code that lies at `base`. The address is None
    if neither the code nor this process has the symbol.
    """
    table = next(section for section in sections if section.kind == _SHT_SYMTAB)
    names, symbols = sections[table.link].content(code), []
    for start, index, value in _SYMBOL.iter_unpack(table.content(code)):
        name = names[start : names.index(0, start)].decode()
        if 0 < index < len(sections):
            address = base + sections[index].offset + value
        else:
            address = ctypes.cast(getattr(_libc, name, 0), ctypes.c_void_p).value
        symbols.append((name, address))
    return symbols
