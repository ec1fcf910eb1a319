"""Text that people and their programs write: converted to plain characters, and shortened for
errors.
"""

import reprlib
import unicodedata

_SHORT_REPR = reprlib.Repr()
_SHORT_REPR.maxstring = _SHORT_REPR.maxother = _SHORT_REPR.maxlong = 80


def normalize_text(text: str) -> str:
    """Return `text` in the characters of a plain keyboard. Input methods, office programs and web
    pages insert digits of other scripts, full-width letters, long dashes, non-breaking blanks and
    invisible characters.
    """
    return text if text.isascii() else "".join(map(_normalize_character, text))


def _normalize_character(character: str) -> str:
    """Return the plain character for `character`, or an empty text if it is invisible."""
    if character.isascii():
        return character
    if "\uff01" <= character <= "\uff5e":  # full-width ASCII, in the order of ASCII
        return chr(ord(character) - ord("\uff01") + ord("!"))
    match unicodedata.category(character):
        case "Nd":  # a decimal digit
            return str(unicodedata.decimal(character))
        case "Zs":  # a space
            return " "
        case "Pd":  # a dash
            return "-"
        case "Cf":  # an invisible formatting character
            return ""
    return "-" if character == "\N{MINUS SIGN}" else character


def quoted(value: object) -> str:
    """Return `value` as errors show it. Of a long value, only the beginning and the end are
    shown.
    """
    return _SHORT_REPR.repr(value)
