"""Reads modules as source code, since the docstrings of attributes are lost at import."""

import importlib.util
from functools import cache
from pathlib import Path

import griffe


@cache
def parse_module(name: str) -> griffe.Module:
    """Return the definitions and docstrings of the module with this dotted name."""
    spec = importlib.util.find_spec(name)
    assert spec is not None and spec.origin is not None, name
    path = Path(spec.origin)
    return griffe.visit(name, path, path.read_text())
