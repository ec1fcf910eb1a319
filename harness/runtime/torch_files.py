"""Leads PyTorch's C++ functions for files to the private layer, with or without an overlay."""

from collections.abc import Callable, Iterator
from functools import reduce
from typing import Any

_WRITERS = {
    "PyTorchFileWriter.__init__": 1,  # of torch.save, torch.export and torch.package
    "ScriptModule.save": 1,
    "ScriptModule._save_for_mobile": 1,
    "ScriptFunction.save": 1,
    "_save_jit_module": 1,
    "_autograd._ProfilerResult.save": 1,
}
_READERS = {
    "PyTorchFileReader.__init__": 1,
    "import_ir_module": 1,
    "_load_jit_module_from_file": 0,
    "_load_for_lite_interpreter": 0,
}
"""The names in `torch._C`, each with the position of the path among its arguments."""


def functions_with_paths(
    torch: Any, for_reading: Callable[[str], str], for_writing: Callable[[str], str]
) -> Iterator[tuple[Any, str, Callable[..., Any]]]:
    """Yield a class or a module, the name of its function, and a replacement. That replacement
    passes on the location which one of the given functions returns for the path.
    """
    for table, locate in ((_READERS, for_reading), (_WRITERS, for_writing)):
        for dotted_name, position in table.items():
            *owners, name = dotted_name.split(".")
            owner = reduce(lambda outer, inner: getattr(outer, inner, None), owners, torch._C)
            if hasattr(owner, name):  # releases differ
                yield owner, name, _with_location(getattr(owner, name), position, locate)


def _with_location(
    function: Callable[..., Any], position: int, locate: Callable[[str], str]
) -> Callable[..., Any]:
    def call_with_location(*arguments: Any, **keywords: Any) -> Any:
        given = list(arguments)
        if len(given) > position and isinstance(given[position], str):  # and no file object
            given[position] = locate(given[position])
        return function(*given, **keywords)

    return call_with_location
