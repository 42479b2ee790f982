"""Fails if a page of a built site links to a file or an anchor that the site lacks.

    site_links.py FOLDER

Links to other sites are not followed.
"""

from __future__ import annotations

import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

# mdBook makes these from the other pages, or for a server's root.
DERIVED = ("print.html", "404.html")


class Page(HTMLParser):
    """The links and anchors of one HTML file."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.links: set[str] = set()
        self.anchors: set[str] = set()
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name in ("href", "src"):
                self.links.add(value)
            elif value and name == "id":
                self.anchors.add(value)


def resolves(site: Path, pages: dict[Path, Page], source: Path, link: str) -> bool:
    parts = urlsplit(link)
    if parts.scheme or parts.netloc:
        return True
    target = (source.parent / unquote(parts.path)).resolve() if parts.path else source
    if not target.is_relative_to(site) or not target.is_file():
        return False
    if not parts.fragment or target not in pages:
        return True
    return unquote(parts.fragment) in pages[target].anchors


def main() -> None:
    site = Path(sys.argv[1]).resolve()
    pages = {path: Page(path) for path in sorted(site.rglob("*.html")) if path.name not in DERIVED}
    if not pages:
        sys.exit(f"{site} has no pages")
    broken = []
    for path, page in pages.items():
        for link in sorted(page.links):
            if not resolves(site, pages, path, link):
                broken.append(f"{path.relative_to(site)}: broken link to {link}")
    if broken:
        sys.exit("\n".join(broken))
    print(f"the links of {len(pages)} pages resolve")


if __name__ == "__main__":
    main()
