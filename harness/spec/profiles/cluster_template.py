"""The commented file that `emucoll clusters NAME` prints, as the start of a user's own."""

import json
import os
import textwrap
from collections.abc import Callable
from functools import partial

from emucoll.harness.formatting import printable
from emucoll.harness.reflow import fit_words
from emucoll.harness.spec.profiles.cluster_keys import HOST_BANDWIDTHS, MAIN_KEYS, Key
from emucoll.harness.spec.profiles.clusters import FOLDER, list_keys
from emucoll.harness.spec.profiles.loader import Kind, Profile, Value, bundled_names, split_changes
from emucoll.harness.spec.units import format_time

_WIDTH = 100
_INTRODUCTION = (
    "A cluster for --cluster FILE. It has all values of the one that it extends. To change a "
    'value, remove the "#" before its key. A plain value counts as certain. For a range, write:'
)
_RANGE_EXAMPLE = '{ value = "50us", low = "20us", high = "100us", source = "…" }'


def make_template(profile: Profile, width: int | None = None) -> str:
    """Return a file that extends the cluster `profile`, with every inherited key commented out.
    Prose begins with two comment signs, so that the file stays valid whichever line is uncommented.
    `width` is that of the terminal, if the file is shown on one.
    """
    prose = partial(_prose, width=width)
    base, changes = split_changes(profile.name)
    if base not in bundled_names(FOLDER):
        base = os.path.abspath(base)  # the new file may be saved in any folder
    lines = [*prose(_INTRODUCTION), *prose(_RANGE_EXAMPLE)]
    lines.append(f"extends = {_quote('+'.join([base, *changes]))}")
    lines.append('# text = "my cluster, in one line"')
    keys = list_keys()
    sections = {
        "What matters most": list(MAIN_KEYS),
        "All other values": [name for name in keys if name not in MAIN_KEYS],
    }
    for title, names in sections.items():
        lines += ["", f"## ---- {title} ----"]
        for name in names:
            lines += ["", *_describe_key(name, keys[name], profile, prose)]
    return "".join(f"{line}\n" for line in lines)


def _describe_key(
    name: str, key: Key, profile: Profile, prose: Callable[[str], list[str]]
) -> list[str]:
    """Return the lines of one key: its meaning, the origin of its value, and the setting."""
    if (value := profile.values.get(name)) is not None:
        origin = f"{'Assumption' if value.source is None else 'Source'}: {value.why}"
        if value.low < value.high:
            low, high = (_format(number, key.kind) for number in (value.low, value.high))
            origin = f"Range: {low} to {high}. {origin}"
        setting = f"{name} = {_to_toml(value, key.kind)}"
        if name in HOST_BANDWIDTHS and not profile.files:
            if value.low < value.high:
                # An inline table cannot be broken, and would be wider than a terminal.
                middle = _format(value.value, key.kind)
                parts = {"value": middle, "low": low, "high": high, "assumption": "see above"}
                setting = "\n".join(f"{name}.{part} = {_quote(parts[part])}" for part in parts)
            remark = f"{key.meaning} A file does not inherit it from a built-in cluster."
            return [*prose(remark), *prose(origin), setting]
        return [*prose(key.meaning), *prose(origin), f"# {setting}"]
    if key.example is None:
        return prose(f"{name} is not set. {key.meaning}")
    is_number = key.kind in ("count", "number", "share")
    setting = f"{name} = {key.example if is_number else _quote(key.example)}"
    if key.needs is not None and key.needs not in profile.values:
        return [*prose(key.meaning), *prose(f"Not set. With {key.needs}, you may add {setting}")]
    return [*prose(f"{key.meaning} Not set."), f"# {setting}"]


def _to_toml(value: Value, kind: Kind) -> str:
    if kind == "text":
        return _quote(value.words)
    number = _format(value.value, kind)
    return _quote(number) if kind in ("time", "size", "bandwidth") else number


def _format(number: float, kind: Kind) -> str:
    if kind == "time":
        return format_time(number)
    if kind in ("size", "bandwidth"):
        return f"{number / 1e9:.12g}GB" if number >= 1e8 else f"{number:.0f}B"
    return f"{number:.16g}"


def _quote(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)  # JSON's strings are TOML's, too


def _prose(text: str, width: int | None) -> list[str]:
    if width is not None:
        # A word that gives up its indentation would end the comment.
        return [f"## {line}" for line in fit_words(printable(text), width - len("## "))]
    return [f"## {line}" for line in textwrap.wrap(printable(text), _WIDTH - len("## "))]
