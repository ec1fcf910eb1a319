"""Stores the samples of a long study one by one, so that an interrupted study can be resumed."""

import json
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from emucoll.harness.results.storage import save_file

STUDIES = Path("build/studies")


def collect(file: Path, names: Iterable[str], measure: Callable[[str], Any]) -> dict[str, Any]:
    """Return the samples with these names. Those that `file` lacks are measured and added to it.

    `measure` must return what JSON can hold. Delete the file to measure everything again.
    """
    names = list(names)
    try:
        samples = json.loads(file.read_text()) if file.exists() else {}
    except ValueError as error:
        raise SystemExit(f"{file} is damaged ({error}). Delete it to start anew.") from None
    missing = [name for name in names if name not in samples]
    if len(missing) < len(names):
        print(f"{file} has {len(names) - len(missing)} of {len(names)} samples.", file=sys.stderr)
    file.parent.mkdir(parents=True, exist_ok=True)
    for number, name in enumerate(missing, start=1):
        print(f"Measuring {name} ({number} of {len(missing)})", file=sys.stderr)
        samples[name] = measure(name)
        save_file(json.dumps(samples, indent=1).encode(), str(file))  # whole, or not at all
    return {name: samples[name] for name in names}
