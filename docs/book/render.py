"""Renders the manual with mdBook, and checks the links in the resulting HTML.

The book mirrors the repository's layout, so relative links work in both. It includes
the source files that pages link to, so it works offline and needs no repository URL.
"""

import html
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parents[2]
BOOK = ROOT / "target/book"
SUMMARY = Path("docs/SUMMARY.md")
PAGE_GLOBS = ("*.md", "docs/**/*.md", "deploy/**/*.md")
IMAGE_GLOBS = ("docs/**/*.png", "docs/**/*.svg")

MARKDOWN_LINK = re.compile(r"(?<=\]\()[^)]+")
HTML_LINK = re.compile(r'<(?P<tag>a|img)\b[^>]*? (?:href|src)="(?P<url>[^"]*)')
HTML_ID = re.compile(r'<[^>]* id="([^"]*)"')


def find_files(globs: tuple[str, ...]) -> set[Path]:
    return {path.relative_to(ROOT) for glob in globs for path in ROOT.glob(glob)}


def resolve_link(page: Path, link: str) -> Path:
    """Returns the target of a link on `page`, relative to the repository root."""
    return Path(os.path.normpath(page.parent / unquote(link))) if link else page


def write_file(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)


def run_mdbook(pages: set[Path], summary: str) -> None:
    """Builds from a copy, because mdBook publishes its whole source directory."""
    with tempfile.TemporaryDirectory() as staging:
        shutil.copy(ROOT / "docs/book/book.toml", staging)
        write_file(Path(staging, "src/SUMMARY.md"), summary.encode())
        for path in pages | find_files(IMAGE_GLOBS):
            write_file(Path(staging, "src", path), (ROOT / path).read_bytes())
        if subprocess.call(["mdbook", "build", "--dest-dir", BOOK, staging]):
            sys.exit("book: mdbook failed")


def render_source(path: Path) -> None:
    """Adds PATH.html to the book, with a file's text or a directory's listing."""
    source = ROOT / path
    if source.is_dir():
        text = "\n".join(sorted(os.listdir(source)))
    else:
        text = source.read_text("utf-8")
    title = html.escape(str(path))
    document = (
        '<!DOCTYPE html><html lang="en"><meta charset="utf-8">'
        f'<meta name="color-scheme" content="light dark"><title>{title}</title>'
        f"<h1>{title}</h1><pre>{html.escape(text)}</pre></html>\n"
    )
    write_file(BOOK / f"{path}.html", document.encode())


def include_linked_sources(page: Path) -> None:
    """Renders the source files that `page` links to, and points the links at them."""

    def rewrite_link(link: re.Match[str]) -> str:
        target = resolve_link(page, link["url"])
        is_inside = not target.is_absolute() and ".." not in target.parts
        is_source = is_inside and (ROOT / target).exists()
        if link["tag"] != "a" or not is_source or (BOOK / target).is_file():
            return link[0]
        render_source(target)
        return link[0].rstrip("/") + ".html"

    text = (BOOK / page).read_text("utf-8")
    write_file(BOOK / page, HTML_LINK.sub(rewrite_link, text).encode())


@cache
def find_anchors(page: Path) -> set[str]:
    return set(HTML_ID.findall((BOOK / page).read_text("utf-8")))


def find_broken_links(page: Path, files: set[Path]) -> Iterator[str]:
    for link in HTML_LINK.finditer((BOOK / page).read_text("utf-8")):
        url = urlsplit(html.unescape(link["url"]))
        if url.scheme:
            continue
        target = resolve_link(page, url.path)
        if target not in files:
            yield f"{page}: no such file: {link['url']}"
        elif url.fragment and unquote(url.fragment) not in find_anchors(target):
            yield f"{page}: no such anchor: {link['url']}"


def main() -> None:
    pages = find_files(PAGE_GLOBS) - {SUMMARY}
    summary = MARKDOWN_LINK.sub(
        lambda link: str(resolve_link(SUMMARY, link[0])),
        (ROOT / SUMMARY).read_text("utf-8"),
    )
    listed = set(map(Path, MARKDOWN_LINK.findall(summary)))
    errors = [f"{SUMMARY} does not list {page}" for page in sorted(pages - listed)]

    # The table of contents is also a page, so that other pages can link to it.
    run_mdbook(pages | {SUMMARY}, f"{summary}\n---\n\n[Contents]({SUMMARY})\n")
    rendered = sorted(path.relative_to(BOOK) for path in BOOK.rglob("*.html"))
    for page in rendered:
        include_linked_sources(page)
    files = {path.relative_to(BOOK) for path in BOOK.rglob("*") if path.is_file()}
    for page in rendered:
        errors.extend(find_broken_links(page, files))
    if errors:
        sys.exit("\n".join(f"book: {error}" for error in errors))


if __name__ == "__main__":
    main()
