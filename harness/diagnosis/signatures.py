"""The table of known error messages: what each says about the rank that prints it, and what to do.

The shipped table is `signatures.toml`. Users' tables have the same form, and are searched first.
"""

import re
from collections.abc import Sequence
from functools import cache, lru_cache
from importlib.resources import files
from typing import TYPE_CHECKING, Annotated, Literal, NamedTuple, TypeAlias, get_args

import msgspec

from emucoll.errors import UsageError
from emucoll.harness.diagnosis.search_limit import SearchLimit, SearchTooSlow
from emucoll.harness.spec.toml_files import read_toml
from emucoll.harness.spec.user_text import quoted

if TYPE_CHECKING:
    from importlib.resources.abc import Traversable

Role: TypeAlias = Literal[
    "failed",
    "killed",
    "stalled",
    "mismatch",
    "network",
    "lost-peer",
    "timeout",
    "stopped",
    "harmless",
]
MAX_SEARCHED_CHARACTERS = 1000
"""Only this much of a message is searched, which keeps ordinary patterns fast."""
_PLACEHOLDER = re.compile(r"\{(?P<name>\w+)\}")
_Text = Annotated[str, msgspec.Meta(min_length=1)]


class Signature(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A kind of message."""

    name: _Text
    patterns: Annotated[list[_Text], msgspec.Meta(min_length=1)] | _Text
    role: Role = "failed"
    cause: str = ""
    next: str | None = None
    scope: Literal["any", "nccl"] = "any"
    """`nccl` is for patterns that are too general outside of NCCL's own messages."""


_Row: TypeAlias = tuple[re.Pattern[str], Signature]


class _SignatureFile(msgspec.Struct, forbid_unknown_fields=True):
    signature: list[Signature]


class Recognized(NamedTuple):
    """A message that a signature has matched."""

    signature: Signature
    position: int
    """The signature's place in the table. A lower one is the better explanation."""
    fields: dict[str, str]
    """The named groups of the pattern that took part in the match."""

    @property
    def cause(self) -> str:
        """The signature's cause with the fields filled in, or else its name."""
        return self._fill_in(self.signature.cause or self.signature.name)

    @property
    def advice(self) -> str | None:
        """The signature's next step with the fields filled in."""
        return self.signature.next and self._fill_in(self.signature.next)

    def _fill_in(self, text: str) -> str:
        return _PLACEHOLDER.sub(lambda field: self.fields.get(field["name"], ""), text).strip()


class SignatureTable:
    """The signatures of users' files, followed by the shipped ones."""

    def __init__(self, user_files: Sequence[str] = ()) -> None:
        """Raises UsageError if a file cannot be read, or has a mistake."""
        self._user_patterns = [row for file in user_files for row in _load_patterns(file)]
        self._limit = SearchLimit()
        self.has_user_signatures = bool(self._user_patterns)
        # Thousands of ranks print the same message.
        self.recognize = lru_cache(maxsize=4096)(self._recognize)

    def is_known_to_users(self, message: str) -> bool:
        """Return whether a user's signature matches the message."""
        return self._search_users(message[:MAX_SEARCHED_CHARACTERS], is_from_nccl=True) is not None

    def _recognize(self, message: str, is_from_nccl: bool) -> Recognized | None:
        message = message[:MAX_SEARCHED_CHARACTERS]
        if known := self._search_users(message, is_from_nccl):
            return known
        for position, row in enumerate(_shipped_patterns(), start=len(self._user_patterns)):
            if known := _search(row, position, message, is_from_nccl):
                return known
        return None

    def _search_users(self, message: str, is_from_nccl: bool) -> Recognized | None:
        """Raises UsageError if a pattern takes too long."""
        if not self._user_patterns:
            return None
        row = self._user_patterns[0]
        try:
            with self._limit:
                for position, row in enumerate(self._user_patterns):
                    if known := _search(row, position, message, is_from_nccl):
                        return known
        except SearchTooSlow:
            pattern, signature = row
            raise UsageError(
                f"the signature {quoted(signature.name)} is too slow: its pattern "
                f"{quoted(pattern.pattern)} was stopped on the line {quoted(message)}\n"
                "Avoid a repetition within a repetition, such as (\\w+\\s?)+, and several .* in a "
                "row. A pattern needs to match only a part of the line."
            ) from None
        return None


def _search(row: _Row, position: int, message: str, is_from_nccl: bool) -> Recognized | None:
    pattern, signature = row
    if (is_from_nccl or signature.scope == "any") and (match := pattern.search(message)):
        fields = {name: text for name, text in match.groupdict().items() if text}
        return Recognized(signature, position, fields)
    return None


@cache
def shipped_signatures() -> SignatureTable:
    """Return the table without any user's file."""
    return SignatureTable()


@cache
def _shipped_patterns() -> list[_Row]:
    return _load_patterns(files(__package__).joinpath("signatures.toml"))


def _load_patterns(file: str | Traversable) -> list[_Row]:
    """Return each pattern of a table with its signature. Raises UsageError."""
    prefix = f"the signatures in {quoted(str(file))}"
    try:
        table = msgspec.convert(read_toml(file, prefix, float_type=float), _SignatureFile)
    except msgspec.ValidationError as error:
        raise UsageError(
            f"{prefix}: {error}\nEach [[signature]] needs name and patterns. It may also have "
            f"cause, next, scope and role ({', '.join(get_args(Role))})."
        ) from None
    rows = []
    for signature in table.signature:
        patterns = _compile(signature, f"{prefix}, {quoted(signature.name)}")
        rows += [(pattern, signature) for pattern in patterns]
    return rows


def _compile(signature: Signature, error_prefix: str) -> list[re.Pattern[str]]:
    """Return a signature's compiled patterns. Raises UsageError."""
    texts = [signature.patterns] if isinstance(signature.patterns, str) else signature.patterns
    patterns = []
    for text in texts:
        try:
            patterns.append(re.compile(text))
        except (re.error, OverflowError, RecursionError) as error:
            reason = f"{quoted(text)} is not a valid regular expression: {error}"
            raise UsageError(f"{error_prefix}: {reason}") from None
        try:
            with SearchLimit():
                if patterns[-1].search(""):
                    raise UsageError(f"{error_prefix}: {quoted(text)} matches an empty line")
        except SearchTooSlow:
            raise UsageError(f"{error_prefix}: {quoted(text)} is too slow") from None
    groups = {name for pattern in patterns for name in pattern.groupindex}
    for name in _PLACEHOLDER.findall(f"{signature.cause} {signature.next}"):
        if name not in groups:
            raise UsageError(
                f"{error_prefix}: {{{name}}} is used, but no pattern has (?P<{name}>…)"
            )
    return patterns
