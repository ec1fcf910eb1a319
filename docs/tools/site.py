"""Hooks for MkDocs that bring files from outside `docs/` into the site.

The manual is written to be read in the repository, so it links to the README, to examples and to
source files. Here each of these becomes a page of the site, and the links are changed to match.
"""

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

CHECKOUT = Path(__file__).resolve().parents[2]
DOCS = CHECKOUT / "docs"
OUTER_PAGES = {
    CHECKOUT / "README.md": "index.md",
    CHECKOUT / "CHANGELOG.md": "changelog.md",
    CHECKOUT / "CONTRIBUTING.md": "contributing.md",
    CHECKOUT / "benchmarks" / "README.md": "benchmarks.md",
}
"""The pages from outside `docs/` that the navigation lists, with their paths in the site."""
_CODE_OR_LINK = re.compile(
    r"(?s:^```.*?^```$)|`[^`\n]*`|\]\((?P<path>[^):#\s]+)(?P<anchor>#[^)\s]*)?\)", re.M
)
_sources: dict[str, Path] = {}
"""The file in the repository from which each added page was made, by its path in the site."""


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add a page for each file outside `docs/` that can be reached by links."""
    _sources.clear()
    pending = [*OUTER_PAGES, *(DOCS / page.src_uri for page in files.documentation_pages())]
    seen = set(pending)
    while pending:
        source = pending.pop()
        markdown = _as_markdown(source)
        if not source.is_relative_to(DOCS):
            listed = InclusionLevel.INCLUDED if source in OUTER_PAGES else InclusionLevel.NOT_IN_NAV
            path = _site_path(source)
            files.append(File.generated(config, path, content=markdown, inclusion=listed))
            _sources[path] = source
        links = (found["path"] for found in _CODE_OR_LINK.finditer(markdown) if found["path"])
        for target in {_resolve(source, link) for link in links} - seen:
            # A link to a missing file stays broken, and MkDocs reports it.
            if target.exists() and not target.is_relative_to(DOCS):
                seen.add(target)
                pending.append(target)
    return files


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Point the links of a page to the places of their targets in the site."""
    source = _sources.get(page.file.src_uri, DOCS / page.file.src_uri)

    def relink(found: re.Match[str]) -> str:
        if found["path"] is None:
            return found[0]
        target = _site_path(_resolve(source, found["path"]))
        return (
            f"]({os.path.relpath(target, Path(page.file.src_uri).parent)}{found['anchor'] or ''})"
        )

    return _CODE_OR_LINK.sub(relink, markdown)


def _resolve(source: Path, link: str) -> Path:
    target = Path(os.path.normpath(source.parent / link))
    return target / "README.md" if (target / "README.md").exists() else target


def _site_path(path: Path) -> str:
    if path.is_relative_to(DOCS):
        return str(path.relative_to(DOCS))
    inner = str(path.relative_to(CHECKOUT)).removesuffix(".md").lstrip(".")
    return OUTER_PAGES.get(path, f"repository/{inner}.md")


def _as_markdown(path: Path) -> str:
    """Return a Markdown file as it is, another file as a code block, and a directory as a list."""
    if path.suffix == ".md":
        return path.read_text()
    title = f"# {path.relative_to(CHECKOUT)}\n\n"
    if path.is_dir():
        names = sorted(entry.name for entry in path.iterdir() if entry.name != "__pycache__")
        return title + "".join(f"- [{name}]({path.name}/{name})\n" for name in names)
    return f"{title}```\n{path.read_text().rstrip()}\n```\n"
