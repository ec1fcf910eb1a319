"""Lists and files of hosts, as users type them and as Slurm, MPI, PBS, LSF and SGE write them.

Only the names matter. The numbers of slots are ignored, since the hosts' limits place the ranks.
"""

import ipaddress
import re
from collections.abc import Iterable, Iterator

from emucoll.errors import UsageError
from emucoll.harness.spec.host_tables import WORD, read_rows
from emucoll.harness.spec.numbers import reject_duplicates
from emucoll.harness.spec.text_files import is_file, read_text
from emucoll.harness.spec.user_text import quoted

MAX_HOSTS = 1000
"""The most hosts of one run. Each checks that it reaches every other."""
MAX_LISTED = 1_000_000
"""The most names in a list that is read, such as the nodes of a Slurm allocation."""
MAX_SLOTS = 1024
"""The largest number in `host:N` that counts slots. A larger one is a port, and stays."""
_VALID_HOST_NAME = re.compile(r"(?:\w|::)[\w.:@/%-]{0,252}", re.ASCII)
"""A host's name. It goes into a command, so it is no option and has nothing that a shell reads."""
_RANGE = re.compile(r"(.*?)\[(\d{1,9}(?:-\d{1,9})?(?:,\d{1,9}(?:-\d{1,9})?)*)\](.*)", re.ASCII)
_HOST_WITH_SLOTS = re.compile(
    r"(?:\d{1,9}\*)?"  # LSF: 8*host
    r"(?P<user>[^@]*@)?(?:\[(?P<address>[^\]]*:[^\]]*)\]|(?P<name>[^:*]+))"
    r"(?::(?P<slots>\d{1,9})(?::\w+)?|\*\d{1,9})?",  # MPICH: host:8[:interface]; Slurm: host*8
    re.ASCII,
)
_SETTINGS = re.compile(
    r"^\s*rank\s+\d+\s*="  # Open MPI's rankfile: rank 0=host slot=0-3
    r"|(?<![\w-])[\w-]{1,30}\s?=\s?\S+"  # slots=8, ifhn=10.0.0.1
    r"|(?<=\d)\s+\S+@\S+\s+(?:UNDEFINED|<NULL>|\d[\d,:]*)\s*$",  # SGE: host 8 queue@host binding
    re.ASCII,
)
_HOST_TITLES = (
    r"(?:host|node|machine)(?:name|list)s?|hosts?|node|machines?",
    r"nodes",  # in the output of sinfo this is a count, and NODELIST has the names
    r"names?|ip|(?:ip)?address(?:es)?",
)


def parse_hosts(text: str) -> tuple[str, ...]:
    """Return the hosts of a list such as `a,b:8,n[01-04]`, or of the file of that name. A host may
    be repeated in a file, but not in a list. Raises UsageError.
    """
    names_a_file = "," not in text and (text.startswith((".", "/")) or is_file(text))
    if names_a_file:
        names = list(dict.fromkeys(_within_limit(_hosts_in_file(text))))
    else:
        names = list(_within_limit(expand_hosts(text, "--hosts")))
        reject_duplicates(text, names)
    if not names:
        raise UsageError(f"--hosts {quoted(text)} names no host: expected a,b,c or a file of names")
    return tuple(names)


def expand_hosts(text: str, error_prefix: str) -> Iterator[str]:
    """Yield the host names in a list, with Slurm's ranges expanded: `n[01-02],a:8` gives n01, n02
    and a. Raises UsageError, which begins with `error_prefix`.
    """
    pending = WORD.findall(text)[::-1]  # a stack, with the next word on top
    for _ in range(MAX_LISTED):
        # Replace the top word by its expansions, until the top is a name without a range.
        while pending and (match := _RANGE.fullmatch(pending[-1])) is not None:
            prefix, ranges, suffix = match.groups()  # the suffix may have further ranges
            numbers = reversed(_expand_ranges(ranges, error_prefix))
            pending[-1:] = [f"{prefix}{number}{suffix}" for number in numbers]
        if not pending:
            return
        word = pending.pop()
        if not _VALID_HOST_NAME.fullmatch(name := _without_slots(word)):
            raise UsageError(f"{error_prefix}: {quoted(word)} is not a host name")
        yield name
    if pending:
        raise UsageError(f"{error_prefix}: there are more than {MAX_LISTED:,} names")


def _within_limit(names: Iterable[str]) -> Iterator[str]:
    """Yield the names. Raises UsageError as soon as there are more than MAX_HOSTS different ones,
    or more than MAX_LISTED with repetitions.
    """
    distinct: set[str] = set()
    for count, name in enumerate(names):
        distinct.add(name)
        if len(distinct) > MAX_HOSTS:
            raise UsageError(f"there are more than {MAX_HOSTS} hosts: name fewer with --hosts")
        if count >= MAX_LISTED:
            raise UsageError(f"there are more than {MAX_LISTED:,} names: name each host once")
        yield name


def _expand_ranges(ranges: str, error_prefix: str) -> list[str]:
    """Return the numbers of `01-03,7` with their leading zeros. Raises UsageError."""
    numbers: list[str] = []
    for part in ranges.split(","):
        first, _, last = part.partition("-")
        span = range(int(first), int(last or first) + 1)
        if not span or len(numbers) + len(span) > MAX_LISTED:
            raise UsageError(
                f"{error_prefix}: [{part}] is not a range of 1 to {MAX_LISTED:,} names"
            )
        numbers += [str(number).zfill(len(first)) for number in span]
    return numbers


def _without_slots(word: str) -> str:
    """Return a host's name without its number of slots (processes), which schedulers write as
    `host:8`, `host*8` or `8*host`. An IPv6 address can have one only if it is in brackets, as in
    `[fd00::1]:8`. A word of any other form is returned unchanged.
    """
    match = _HOST_WITH_SLOTS.fullmatch(word)
    if match is None or int(match["slots"] or 0) > MAX_SLOTS:  # a larger number is a port
        return word
    # `address` is what stands in brackets, and only an IPv6 address may stand there.
    if match["address"] and not _is_ipv6(match["address"]):
        return word
    return f"{match['user'] or ''}{match['address'] or match['name']}"


def _is_ipv6(text: str) -> bool:
    try:
        ipaddress.IPv6Address(text)
    except ValueError:
        return False
    return True


def _hosts_in_file(path: str) -> Iterator[str]:
    """Yield the hosts that a file names, with repetitions. The file is a scheduler's host file, or
    a table with a column of hosts. Raises UsageError.
    """
    option = f"--hosts {path}"
    for row in read_rows(read_text(path, option), _HOST_TITLES, option):
        words = WORD.findall(_SETTINGS.sub("", row.hosts))
        # Numbers after a name count its slots or list its cores, and are dropped. A word with "::"
        # is an IPv6 address, and stays.
        if words and not words[0].isdigit():
            words[1:] = [w for w in words[1:] if not re.fullmatch(r"[\d:-]+", w) or "::" in w]
        yield from expand_hosts(" ".join(words), f"{option}, line {row.line_number}")
