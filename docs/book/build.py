#!/usr/bin/env python3
"""Builds the manual as a book with search, and checks every link in it. Needs mdbook 0.5.

The pages link to files outside docs/, so the book has the layout of the checkout, with a copy of each such file.
"""

import argparse
import html
import os
import re
import shutil
import subprocess
import sys
import tempfile
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

HERE = Path(__file__).resolve().parent
CHECKOUT = HERE.parent.parent
DECISIONS = CHECKOUT / "docs/internals/adr/README.md"
LINK = re.compile(r"\]\(([^)\s]+)\)")
DECISION_ROW = re.compile(r"^\| \[(\d+)\]\((.+?)\) \| (.+) \|$", re.MULTILINE)


def target_of(page: Path, link: str) -> Path | None:
    """The file that a link leads to, or None if it leads to another site."""
    parts = urlsplit(link)
    if parts.scheme or parts.netloc:
        return None
    return (page.parent / unquote(parts.path)).resolve() if parts.path else page


def targets_of(page: Path) -> set[Path]:
    targets = (target_of(page, link) for link in LINK.findall(page.read_text()))
    return {target for target in targets if target and target.exists()}


def summary() -> str:
    """SUMMARY.md with paths from the top of the checkout, and with each decision below the index of decisions."""
    lines = []
    for line in (HERE / "SUMMARY.md").read_text().splitlines():
        link = LINK.search(line)
        if not link:
            lines.append(line)
            continue
        page = (HERE / link[1]).resolve()
        lines.append(line.replace(link[0], f"]({page.relative_to(CHECKOUT)})"))
        if page == DECISIONS:
            folder = page.parent.relative_to(CHECKOUT)
            for number, name, title in DECISION_ROW.findall(page.read_text()):
                lines.append(f"  - [{number} {title}]({folder / name})")
    return "\n".join(lines) + "\n"


def copy(path: Path, source: Path) -> None:
    """Copies a file of the checkout into the book's source. A directory becomes its files and a list of them."""
    place = source / path.relative_to(CHECKOUT)
    if path.is_dir():
        files = sorted(file for file in path.iterdir() if file.is_file())
        place.mkdir(parents=True, exist_ok=True)
        for file in files:
            copy(file, source)
        names = (html.escape(file.name) for file in files)
        (place / "index.html").write_text("".join(f'<p><a href="{name}">{name}</a></p>\n' for name in names))
    else:
        place.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, place)


def stage(folder: Path) -> None:
    """Writes the book's source into `folder`. Exits if SUMMARY.md lacks a page of docs/, or one that a page links to."""
    contents = summary()
    listed = {CHECKOUT / link for link in LINK.findall(contents)}
    linked = {target for page in listed for target in targets_of(page)}
    wanted = {page for page in linked | set(CHECKOUT.glob("docs/**/*.md")) if page.suffix == ".md"}
    missing = wanted - listed - {HERE / "SUMMARY.md"}
    if missing:
        names = ", ".join(sorted(str(page.relative_to(CHECKOUT)) for page in missing))
        sys.exit(f"add these to docs/book/SUMMARY.md, or a decision to docs/internals/adr/README.md: {names}")
    for path in listed | linked:
        copy(path, folder / "src")
    (folder / "src/SUMMARY.md").write_text(contents)
    shutil.copy(HERE / "book.toml", folder)


class BuiltPage(HTMLParser):
    """The links and anchors of a page of HTML."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.links: set[str] = set()
        self.anchors: set[str] = set()
        self.feed(path.read_text())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name in ("href", "src"):
                self.links.add(value)
            elif value and name == "id":
                self.anchors.add(value)


def broken_links(book: Path) -> list[str]:
    pages = {path: BuiltPage(path) for path in book.rglob("*.html") if path.name != "404.html"}
    broken = []
    for path, page in sorted(pages.items()):
        for link in sorted(page.links):
            target = target_of(path, link)
            if target is None:
                continue
            anchor = unquote(urlsplit(link).fragment)
            lacks_anchor = anchor and target in pages and anchor not in pages[target].anchors
            if lacks_anchor or not target.exists() or not target.is_relative_to(book):
                broken.append(f"{path.relative_to(book)}: {link}")
    return broken


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    book = Path(os.environ.get("CARGO_TARGET_DIR", CHECKOUT / "target")).resolve() / "book"
    if not shutil.which("mdbook"):
        sys.exit("mdbook is missing: cargo install --locked mdbook")
    with tempfile.TemporaryDirectory() as folder:
        stage(Path(folder))
        mdbook = subprocess.run(["mdbook", "build", "--dest-dir", book, folder], stderr=subprocess.PIPE, text=True)
    # mdBook only warns of text that it leaves out, such as <NAME> outside backticks.
    if mdbook.returncode != 0 or "WARN" in mdbook.stderr:
        sys.exit(mdbook.stderr)
    if broken := broken_links(book):
        sys.exit("\n".join(["broken links in the book:", *broken]))
    print(book / "index.html")


if __name__ == "__main__":
    main()
