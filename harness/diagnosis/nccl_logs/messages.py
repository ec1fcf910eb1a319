"""Parses NCCL's own text, which follows `NCCL INFO` in a line. Each text becomes one record.

Reads the lines that NCCL 2.18 to 2.32, RCCL and NCCLX write during an initialization: versions,
Init START and COMPLETE, the topology, `Init timings` and `Bootstrap timings`. Their forms were
taken from the libraries' sources.

A number is read only if the text that has to follow it is there, so that a number that was cut off
is never taken for a complete one. Unknown fields are skipped, since later releases may add some. If
text of another line is found within a line, the line counts as torn.

This module does not depend on where lines begin, who wrote them or how torn ones are joined.
"""

import re

from emucoll.harness.diagnosis.nccl_logs.records import (
    BOOTSTRAP_PARTS,
    INIT_PARTS,
    BootstrapTimings,
    InitLine,
    InitTimings,
    Origin,
    TimedLine,
    Topology,
    Version,
)

INIT_ROUNDING_S = 0.05
"""The highest difference in seconds between the total of an Init line and the sum of its parts. It
comes from nine rounded numbers.
"""
BOOTSTRAP_ROUNDING_S = 0.00001
"""The same for a Bootstrap line, whose numbers have more decimals."""

TIMINGS_PREFIXES = ("Init ", "Bootstrap ")
"""The beginnings of lines with timings; no other lines of NCCL begin like this."""
KNOWN_PARTS = {"Init": {*INIT_PARTS, "alloc"}, "Boot": set(BOOTSTRAP_PARTS)}
"""The names of the parts of a timings line, by the first four letters of the line."""

_VERSION = re.compile(r"([NR]CCL) version ?:? ?(\d+\.\d+\.\d+[\w.+-]*)")
_COMM = re.compile(
    r"(?:commDesc: (?P<description>.{0,200}?) |(?:\[Rank \d+\] )?(?:(?P<function>p?nccl\w+) )?)"
    r"comm (?P<comm>0x[0-9a-f]+) rank (?P<rank>\d{1,10}) nranks (?P<nranks>\d{1,10}) "
)
_STAGE = re.compile(r" ?- Init (START|COMPLETE)")
_NON_INIT_SUFFIX = re.compile(r" - (?!I)[A-Z]")
"""Matches the end of lines about Abort, Destroy and Finalize, which otherwise look like Init
lines.
"""
_BARE_VERSION = re.compile(r"NCCL version \d+\.\d+\.\d+\+cuda\d+\.\d+")
_BARE_INIT = re.compile(r"comm 0x[0-9a-f]+ rank \d+ nranks \d+ .{0,400}- Init (?:START|COMPLETE)")
_FIELDS = {
    "cudaDev": re.compile(r"-?\d{1,19}"),
    "nvmlDev": re.compile(r"-?\d{1,19}"),
    "busId": re.compile(r"[0-9a-f]{1,20}"),
    "commId": re.compile(r"0x[0-9a-f]{1,18}"),
    "parent": re.compile(r"0x[0-9a-f]{1,18}|\(nil\)"),
    "splitCount": re.compile(r"\d{1,19}"),
    "childCount": re.compile(r"\d{1,19}"),
    "color": re.compile(r"-?\d{1,19}"),
    "key": re.compile(r"-?\d{1,19}"),
    "localSize": re.compile(r"\d{1,19}"),
    "used": re.compile(r"\d{1,19}"),
}
"""The fields that may stand between `nranks` and the stage in an Init line, and the form of their
values.
"""
_REQUIRED_FIELDS = {"cudaDev", "busId"}
"""The fields that every complete Init line has."""
_TRAILING_FIELDS = {"commId", "key", "localSize"}
"""Fields of which every complete Init line has one, as the last field or nearly so."""
_UNKNOWN_FIELD = re.compile(r"[A-Za-z0-9_.+-]{1,40}|[A-Za-z]\w{0,39}(?::|=[\w.+-]{1,40})")
"""Matches a word or value of a field that later releases may add: `name 1`, `name: 1`, `name=1`."""
_FIELD_NAMES = (*_FIELDS, "comm", "rank", "nranks")
"""All known names of fields."""
_TOPOLOGY = re.compile(
    r"(?:commDesc: .{0,200}? )?"
    r"comm (0x[0-9a-f]+) rank (\d{1,10}) nRanks (\d{1,10}) nNodes (\d{1,10}) "
)
_INIT = re.compile(r"Init timings(?: - (?P<function>\w+))?: rank (?P<rank>\d{1,10}) ")
_INIT_NRANKS = re.compile(r"nranks (\d{1,10}) ")
_INTEGER_PART = r"-?(?:0|[1-9]\d{0,11})"
"""The digits of a number in front of its decimal point."""
_INIT_TOTAL = re.compile(rf"total ({_INTEGER_PART}\.\d\d) \(")
_INIT_PART = re.compile(rf"([a-z_]+) ({_INTEGER_PART}\.\d\d)(, |\))")
_BOOTSTRAP = re.compile(r"Bootstrap timings ")
_BEFORE_TOTAL = re.compile(rf"{_INIT.pattern}{_INIT_NRANKS.pattern}|{_BOOTSTRAP.pattern}")
_BOOTSTRAP_TOTAL = re.compile(rf"total ({_INTEGER_PART}\.\d{{6}}) \(")
_BOOTSTRAP_PART = re.compile(rf"([a-z_]+) ({_INTEGER_PART}\.\d{{6}})(, |\))")


def parse_version(origin: Origin | None, text: str) -> Version | None:
    """Return the version that `text` begins with, or None."""
    match = _VERSION.match(text)
    if match is None:
        return None
    return Version(origin, "RCCL" if match[1] == "RCCL" else "NCCL", match[2].rstrip(".-"))


def parse(origin: Origin, text: str) -> TimedLine | None:
    """Return what NCCL's text says, or None if it has none of the known forms. If the line was
    torn, the record has only what is complete.
    """
    if text.startswith("Init timings"):
        return _parse_init_timings(origin, text)
    if text.startswith("Bootstrap timings"):
        return _parse_bootstrap_timings(origin, text)
    if "comm 0x" not in text:
        return None
    if (nodes := _TOPOLOGY.match(text)) is not None:
        return Topology(origin, nodes[1], int(nodes[2]), int(nodes[3]), int(nodes[4]))
    return _parse_init_line(origin, text)


def is_complete(record: TimedLine) -> bool:
    """Return whether the text that the record was read from was complete."""
    if isinstance(record, InitLine):
        return record.stage is not None
    return isinstance(record, Topology) or record.whole


def is_consistent(record: TimedLine, rounding_s: float = INIT_ROUNDING_S) -> bool:
    """Return whether the timings in a record are consistent. Init's parts must add up to the total
    within `rounding_s`. Bootstrap's parts must not exceed their total, but need not reach it.
    """
    if isinstance(record, InitTimings) and record.total is not None:
        return abs(record.total - sum(record.parts.values())) <= rounding_s + 1e-9
    if isinstance(record, BootstrapTimings) and record.total is not None:
        return sum(record.parts.values()) - record.total <= BOOTSTRAP_ROUNDING_S
    return True


def part_bounds(text: str) -> list[int]:
    """Return the position in a timings line where its parts begin, followed by the position where
    each complete part ends. Return an empty list if the total is not complete.
    """
    begin = _BEFORE_TOTAL.match(text)
    if begin is None:
        return []
    total = (_INIT_TOTAL if text.startswith("Init") else _BOOTSTRAP_TOTAL).match(text, begin.end())
    if total is None:
        return []
    form = part_pattern(text)
    found, missing = [total.end()], set(KNOWN_PARTS[text[:4]])
    while (part := form.match(text, found[-1])) is not None and part[1] in missing:
        found.append(part.end())
        missing.remove(part[1])
        if part[3] == ")":
            break
    return found


def part_pattern(text: str) -> re.Pattern[str]:
    """Return the pattern for one part of the timings line that `text` begins with."""
    return _INIT_PART if text.startswith("Init") else _BOOTSTRAP_PART


# -- Init START and COMPLETE


def _parse_init_line(origin: Origin, text: str) -> InitLine | None:
    """Return the record for an Init START or COMPLETE, or None if the text is neither. If the text
    was torn, the record has no stage.
    """
    begin = _COMM.match(text)
    if begin is None:
        return None
    stage = _STAGE.search(text, begin.end() - 1)
    middle = text[begin.end() : stage.start() if stage else len(text)]
    fields = _parse_fields(middle)
    if fields is None or not (
        fields.keys() >= _REQUIRED_FIELDS and fields.keys() & _TRAILING_FIELDS
    ):
        # Other text is within the line, or fields are missing: its end belongs to another line.
        stage = None
    if stage is None:
        if _NON_INIT_SUFFIX.search(text):
            return None
        fields = None
    fields = fields or {}
    count = fields.get("childCount", fields.get("splitCount"))
    return InitLine(
        origin=origin,
        stage=None if stage is None else "START" if stage[1] == "START" else "COMPLETE",
        function=begin["function"],
        comm=begin["comm"],
        rank=int(begin["rank"]),
        nranks=int(begin["nranks"]),
        comm_id=fields.get("commId"),
        cuda_dev=_integer(fields.get("cudaDev")),
        nvml_dev=_integer(fields.get("nvmlDev")),
        parent=fields.get("parent"),
        child_count=_integer(count),
        color=_integer(fields.get("color")),
        key=_integer(fields.get("key")),
        description=begin["description"],
    )


def _parse_fields(middle: str) -> dict[str, str] | None:
    """Return the known fields in a text such as `cudaDev 0 nvmlDev 0 …` by name. Return None if
    text of another line stands within it: a field occurs twice, a value has a wrong form, or a word
    is made of two halves.
    """
    found: dict[str, str] = {}
    words = iter(middle.split())
    for name in words:
        if (form := _FIELDS.get(name)) is None:
            if _UNKNOWN_FIELD.fullmatch(name) is None or _is_spliced_word(name):
                return None
            continue
        value = next(words, "")
        if name in found or form.fullmatch(value) is None:
            return None
        found[name] = value
    return found


def _is_spliced_word(word: str) -> bool:
    """Return whether a word is the beginning of one known word and the end of another, which
    happens where two lines meet.
    """
    return any(
        any(known.startswith(word[:cut]) for known in _FIELD_NAMES)
        and any(known.endswith(word[cut:]) for known in _FIELD_NAMES)
        for cut in range(1, len(word))
    )


def _integer(text: str | None) -> int | None:
    return None if text is None else int(text)


# -- timings


def _parse_init_timings(origin: Origin, text: str) -> InitTimings | None:
    """Return the record for `Init timings`, or None if the text is torn before the number of
    ranks.
    """
    begin = _INIT.match(text)
    if begin is None or (nranks := _INIT_NRANKS.match(text, begin.end())) is None:
        return None
    total, parts, ended = _parse_times(text, nranks.end(), _INIT_TOTAL, _INIT_PART)
    whole = ended and all(name in parts for name in INIT_PARTS)
    return InitTimings(
        origin, begin["function"], int(begin["rank"]), int(nranks[1]), total, parts, whole
    )


def _parse_bootstrap_timings(origin: Origin, text: str) -> BootstrapTimings | None:
    """Return the record for `Bootstrap timings`, or None if the text has another form."""
    begin = _BOOTSTRAP.match(text)
    if begin is None:
        return None
    total, parts, ended = _parse_times(text, begin.end(), _BOOTSTRAP_TOTAL, _BOOTSTRAP_PART)
    whole = ended and all(name in parts for name in BOOTSTRAP_PARTS)
    return BootstrapTimings(origin, total, parts, whole)


def _parse_times(
    text: str, start: int, total_form: re.Pattern[str], form: re.Pattern[str]
) -> tuple[float | None, dict[str, float], bool]:
    """Return the total, the parts that are complete, and whether the closing parenthesis was
    reached.
    """
    total = total_form.match(text, start)
    if total is None:
        return None, {}, False
    parts: dict[str, float] = {}
    at = total.end()
    while (part := form.match(text, at)) is not None:
        if part[1] in parts:
            break  # no part occurs twice in a line, so this one belongs to another
        parts[part[1]] = float(part[2])
        if part[3] == ")":
            return float(total[1]), parts, True
        at = part.end()
    return float(total[1]), parts, False


# -- lines without a header, which was lost or never there


def parse_bare_version(text: str) -> Version | None:
    """Return the version in a line without a header: `text` is this line, or ends with it."""
    return parse_version(None, text) or (
        None if (match := _BARE_VERSION.search(text)) is None else parse_version(None, match[0])
    )


def parse_bare_init_line(origin: Origin, text: str) -> InitLine | None:
    """Return the complete Init START or COMPLETE in a text whose beginning was lost, or None. The
    name of its function may be lost, too.
    """
    if (match := _BARE_INIT.search(text)) is None:
        return None
    line = parse(origin, match[0])
    return line if isinstance(line, InitLine) and line.stage is not None else None
