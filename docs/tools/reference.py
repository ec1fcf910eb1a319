"""Writes the generated pages of the reference: `python -m docs.tools.reference`."""

from collections.abc import Callable
from pathlib import Path

from docs.tools import (
    command_reference,
    gate_reference,
    json_reference,
    python_reference,
    workload_reference,
)

_REFERENCE = Path(__file__).resolve().parents[1] / "reference"
GENERATED_PAGES: dict[Path, Callable[[], str]] = {
    _REFERENCE / "commands.md": command_reference.render,
    _REFERENCE / "gates.md": gate_reference.render,
    _REFERENCE / "json.md": json_reference.render,
    _REFERENCE / "python.md": python_reference.render,
    _REFERENCE / "workloads.md": workload_reference.render,
}

if __name__ == "__main__":
    for page, render in GENERATED_PAGES.items():
        page.write_text(render())
