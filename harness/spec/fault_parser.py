"""Parses the text of `--inject`, and suggests a valid fault for a mistyped one."""

import difflib
import re
from collections.abc import Callable
from typing import Any

from emucoll.errors import UsageError
from emucoll.harness.spec.faults import BACK, KINDS, RANK, STORE_HOST, HostRange, Injection
from emucoll.harness.spec.numbers import parse_number, parse_share, strip_thousands_commas
from emucoll.harness.spec.units import parse_time
from emucoll.harness.spec.user_text import quoted

_MAX_COMPARED_CHARACTERS = 200
"""How much of an invalid text is compared with the examples, to limit the time that this takes."""
_OUTAGE_SYNONYMS = {
    "restart|reboot|relaunch|respawn|recover|rejoin": "crash@{when},back=1s",
    "hang|freeze|stall|stop|suspend|sleep": "pause@{when},back=10s",
    "kill|die|dead|exit|fail": "crash@{when}",
    "sigterm|signal|terminate|preempt": "term@{when}",
}
"""Other words for what happens to a rank or the store. No similarity of spelling finds these."""


def _parse_call(text: str) -> str:
    """Reports show a line with its path from the working folder, which may begin with `../`."""
    return re.sub(r"(^|(?<=:))(\.{0,2}/)+", "", text)


def _parse_host_range(text: str) -> HostRange:
    """Parse one side of a link: `3`, `8-15` or `store`. Raises ValueError."""
    if text == "store":
        return STORE_HOST, STORE_HOST
    first, _, last = text.partition("-")
    if last and int(first) > int(last):
        raise ValueError(f"{text} is not a range of hosts")
    return int(first), int(last or first)


_FIELD_PARSERS: dict[str, Callable[[str], Any]] = {
    **dict.fromkeys(("rank", "worker", "host", "caller", "nth"), int),
    **dict.fromkeys(("at_s", "back_s", "delay_s", "cut_from_s", "cut_to_s"), parse_time),
    **dict.fromkeys(("hosts", "others"), _parse_host_range),
    "call": _parse_call,
    "factor": parse_number,
    "loss": parse_share,
}
"""How the named groups of a `pattern` become fields. Other groups stay strings."""


def parse_injection(typed: str) -> Injection:
    """Return the fault that one `--inject` describes. Raises UsageError."""
    # Accept capitals, blanks around separators, and numbers such as 98,304.
    text = re.sub(r"\s*([:=@/])\s*", r"\1", strip_thousands_commas(typed)).strip().lower()
    for kind in KINDS:
        if match := re.fullmatch(kind.pattern, text, re.ASCII):
            # The pattern's named groups are the fault's fields.
            texts = {name: value for name, value in match.groupdict().items() if value}
            try:
                fault = kind(
                    **{name: _FIELD_PARSERS.get(name, str)(value) for name, value in texts.items()}
                )
                fault.check_values()
            except ValueError as error:
                raise UsageError(f"--inject {quoted(text)}: {error}") from None
            return fault

    # No kind matches. The text is cut, since finding the nearest example is slow for a long one.
    typed, text = typed[:_MAX_COMPARED_CHARACTERS], text[:_MAX_COMPARED_CHARACTERS]
    suggestion = _outage_by_synonym(text) or _correct_spelling(text) or _nearest_example(typed)
    over_tcp = ", ".join(kind.form for kind in KINDS if "loopback" in kind.worlds)
    virtual_only = ", ".join(kind.form for kind in KINDS if "loopback" not in kind.worlds)
    raise UsageError(
        f"--inject {quoted(typed)}: did you mean {suggestion!r}? The faults are "
        f"{over_tcp}. Virtual time also has {virtual_only}."
    )


def _outage_by_synonym(text: str) -> str | None:
    """Return `rank=0:crash@1s,back=1s` for `rank=0:restart@1s`; None without such a synonym."""
    for words, template in _OUTAGE_SYNONYMS.items():
        pattern = rf"(?P<target>{RANK}|store):(?:{words})(?:@(?P<when>[^,]+))?{BACK}"
        if match := re.fullmatch(pattern, text, re.ASCII):
            outage = template.format(when=match["when"] or "5s")
            if match["back_s"]:
                outage = f"{outage.partition(',')[0]},back={match['back_s']}"
            return f"{match['target']}:{outage}"
    return None


def _correct_spelling(text: str) -> str | None:
    """Return `text` with one word corrected, if that gives it the form of a fault. Unlike an
    example, this keeps the user's times and other values.
    """
    examples = " ".join(example for kind in KINDS for example in kind.examples)
    known_words: set[str] = set(re.findall("[a-z]{3,}", examples))
    for word in re.finditer("[a-z]+", text):
        for known in difflib.get_close_matches(word[0], known_words):
            corrected = text[: word.start()] + known + text[word.end() :]
            if any(re.fullmatch(kind.pattern, corrected, re.ASCII) for kind in KINDS):
                return corrected
    return None


def _nearest_example(text: str) -> str:
    """Return a valid fault to suggest for the mistyped `text`.

    Its target, the word before the first `=` or `:`, is the one most similar to that of `text`;
    among the examples of that target, the most similar one wins. Its rank or host is the first
    number in `text`, or else an arbitrary 7.
    """
    number = re.search(r"\d{1,9}", text, re.ASCII)
    templates = (template for kind in KINDS for template in kind.examples)
    examples = [template.format(n=number[0] if number else 7) for template in templates]
    targets = {re.split("[=:]", example)[0] for example in examples}
    typed_target = re.split("[=:]", text)[0]
    # With a cutoff of 0 there is always a match, whatever was typed.
    [target] = difflib.get_close_matches(typed_target, targets, n=1, cutoff=0.0)
    candidates = [example for example in examples if example.startswith(target)]
    return difflib.get_close_matches(text, candidates, n=1, cutoff=0.0)[0]
