"""Parses the documentation's pages into headings, links and fenced blocks."""

import re
from collections.abc import Iterator
from pathlib import Path

from msgspec import Struct

ROOT = Path(__file__).resolve().parents[2]

_FENCE = re.compile(r"^(<!-- (?:not run|after Ctrl-C)[^\n]*-->\n)?```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_LINK = re.compile(r"(?<!`)\[[^\]]*\]\(([^)\s]+)\)|<img[^>]* src=\"([^\"]+)\"")
_IN_DJANGO = "<!-- begins in the project of django.md -->"
_AFTER_INTERRUPT = "<!-- after Ctrl-C -->\n"
_HEADING = re.compile(r"^#{1,6} (.+)$", re.MULTILINE)


class Block(Struct, frozen=True):
    """A fenced block, the line of its page that it begins on, and whether the tests run it."""

    language: str
    text: str
    line: int
    run: bool


def pages() -> list[Path]:
    """Returns the paths of all documentation pages, including those for contributors and ``postroom help``."""
    help_page = ROOT / "src" / "postroom" / "cli" / "troubleshooting.md"
    root_pages = sorted(ROOT.glob("*.md"))
    return [
        *root_pages,
        ROOT / "soaks" / "README.md",
        ROOT / "benchmarks" / "README.md",
        help_page,
        *sorted((ROOT / "docs").rglob("*.md")),
    ]


def name(page: Path) -> str:
    """Returns the page's path relative to the repository's root."""
    return str(page.relative_to(ROOT))


def blocks(page: Path) -> Iterator[Block]:
    """Yields the page's fenced blocks in order.

    A comment on the line before a block controls how it is tested. ``<!-- not run: why -->`` skips it.
    ``<!-- after Ctrl-C -->`` interrupts the running worker first.
    """
    text = page.read_text("utf-8")
    for match in _FENCE.finditer(text):
        comment = match[1] or ""
        line = text.count("\n", 0, match.start(2)) + 1
        if comment == _AFTER_INTERRUPT:
            yield Block(match[2], f"^C\n{match[3]}", line, run=True)
        else:
            yield Block(match[2], match[3], line, run=not comment)


def steps(page: Path) -> list[Block]:
    """Returns the page's blocks, after those that create a Django project if the page needs one."""
    if begins_in_django(page):
        return [*django_project_steps(), *blocks(page)]
    return list(blocks(page))


def begins_in_django(page: Path) -> bool:
    """Returns whether the page's example needs the project of the Django guide."""
    return _IN_DJANGO in page.read_text("utf-8")


def django_project_steps() -> list[Block]:
    """Returns the blocks of the Django guide that create its project."""
    guide = ROOT / "docs" / "how-to" / "django.md"
    last_line = guide.read_text("utf-8").partition("\n## Write a job\n")[0].count("\n")
    return [block for block in blocks(guide) if block.line <= last_line]


def prose(page: Path) -> str:
    """Returns the page's text without its fenced blocks."""
    return _FENCE.sub("", page.read_text("utf-8"))


def links(page: Path) -> list[str]:
    """Returns the targets of the page's links and images."""
    return [link or image for link, image in _LINK.findall(prose(page))]


def anchors(page: Path) -> set[str]:
    """Returns the anchors that GitHub generates for the page's headings."""
    return {_anchor(heading) for heading in _HEADING.findall(prose(page))}


def _anchor(heading: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.strip().lower()).replace(" ", "-")
