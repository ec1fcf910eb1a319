"""Text for pictures, which are HTML or SVG."""


def escape_html(text: str) -> str:
    """Return `text` with the characters escaped that HTML would take for markup."""
    return text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
