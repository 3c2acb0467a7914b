"""Parses the documentation's pages into headings, links and fenced blocks."""

import re
from collections.abc import Iterator
from pathlib import Path

import django
from msgspec import Struct

ROOT = Path(__file__).resolve().parents[2]

_FENCE = re.compile(
    r"^(<!-- (?:not run|Django|after Ctrl-C)[^\n]*-->\n)?```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL
)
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
    """All pages: README, what contributors read, ``docs``, and what ``postroom help`` shows."""
    inside = ROOT / "src" / "postroom" / "cli" / "troubleshooting.md"
    top = sorted(ROOT.glob("*.md"))
    return [
        *top,
        ROOT / "soaks" / "README.md",
        ROOT / "benchmarks" / "README.md",
        inside,
        *sorted((ROOT / "docs").rglob("*.md")),
    ]


def name(page: Path) -> str:
    """The page as people call it."""
    return str(page.relative_to(ROOT))


def blocks(page: Path) -> Iterator[Block]:
    """The fenced blocks, in order. ``<!-- not run: why -->`` on the line before one keeps the tests from it, and so
    does ``<!-- Django >= 6.1 -->`` or ``<!-- Django < 6.1 -->`` on other versions of Django.
    ``<!-- after Ctrl-C -->`` interrupts the running worker first."""
    text = page.read_text("utf-8")
    for found in _FENCE.finditer(text):
        comment = found[1] or ""
        line = text.count("\n", 0, found.start(2)) + 1
        if comment == _AFTER_INTERRUPT:
            yield Block(found[2], f"^C\n{found[3]}", line, run=True)
        else:
            yield Block(found[2], found[3], line, run=_runs(comment))


def steps(page: Path) -> list[Block]:
    """What the tests do for a page: its blocks. If it says so, a Django project is made first."""
    if begins_in_django(page):
        return [*django_project_steps(), *blocks(page)]
    return list(blocks(page))


def begins_in_django(page: Path) -> bool:
    """Returns whether the page's example needs the project of the Django guide."""
    return _IN_DJANGO in page.read_text("utf-8")


def django_project_steps() -> list[Block]:
    """Returns the blocks of the Django guide that create its project."""
    guide = ROOT / "docs" / "how-to" / "django.md"
    before = guide.read_text("utf-8").partition("\n## Write a job\n")[0].count("\n")
    return [block for block in blocks(guide) if block.line <= before]


def _runs(comment: str) -> bool:
    version = re.search(r"Django (<|>=) (\d+)\.(\d+)", comment)
    if version is None:
        return not comment
    return ((int(version[2]), int(version[3])) > django.VERSION) == (version[1] == "<")


def prose(page: Path) -> str:
    """The page without its blocks."""
    return _FENCE.sub("", page.read_text("utf-8"))


def links(page: Path) -> list[str]:
    """Where its links and images lead."""
    return [link or image for link, image in _LINK.findall(prose(page))]


def anchors(page: Path) -> set[str]:
    """The anchors of its headings, as GitHub makes them."""
    return {_anchor(heading) for heading in _HEADING.findall(prose(page))}


def _anchor(heading: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.strip().lower()).replace(" ", "-")
