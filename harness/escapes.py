"""Makes text from users and peers safe to show on a terminal."""


def printable(text: str) -> str:
    """Return `text` with control characters, and characters that UTF-8 cannot encode, written as
    escapes.
    """
    return "".join(
        character
        if character.isprintable()
        else character.encode("unicode_escape", errors="backslashreplace").decode("ascii")
        for character in text
    )
