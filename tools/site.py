"""Builds the documentation site into ``build/site``, and fails on any warning.

Links in the pages are written for the repository. Zensical reads a single folder, so the pages are first copied
there, with their links adjusted.
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import yaml

from . import search

TOOLS = Path(__file__).resolve().parent
ROOT = TOOLS.parent
DOCS = ROOT / "docs"
CONFIG = yaml.load((ROOT / "mkdocs.yml").read_text("utf-8"), yaml.BaseLoader)  # noqa: S506 (it builds only strings)
# The files outside docs/, and their paths in the site.
OUTSIDE = {
    "README.md": "index.md",
    "ARCHITECTURE.md": "architecture.md",
    "CHANGELOG.md": "changelog.md",
    "CONTRIBUTING.md": "contributing.md",
    "soaks/README.md": "soaks.md",
    "benchmarks/README.md": "benchmarks.md",
    "SECURITY.md": "security-policy.md",
    "LICENSE": "license.txt",
    "examples/chat/README.md": "examples/chat.md",
    "examples/assistant/README.md": "examples/assistant.md",
    "src/postroom/cli/troubleshooting.md": "troubleshooting.md",
    "tools/site.css": "site.css",
}

_CODE_OR_LINK = re.compile(r"^```.*?^```$|(`+).+?\1|\]\((?P<path>[^)\s#:]+)(?=[#)])", re.MULTILINE | re.DOTALL)
_ALERT = re.compile(r"^> \[!(NOTE|TIP|WARNING)\]\n((?:>.*\n)+)", re.MULTILINE)


def sources() -> dict[Path, str]:
    """Returns the path in the site for each page and image of the repository."""
    inside = {path: str(path.relative_to(DOCS)) for path in DOCS.rglob("*") if path.is_file()}
    return inside | {ROOT / path: place for path, place in OUTSIDE.items() if (ROOT / path).exists()}


def navigation() -> Iterator[tuple[str, dict[str, str]]]:
    """Yields the name of each section, and the paths of its pages by their titles."""
    for entry in CONFIG["nav"]:
        ((section, content),) = entry.items()
        pages = [entry] if isinstance(content, str) else content
        yield section, {title: place for page in pages for title, place in page.items()}


def stage(folder: Path) -> None:
    """Copies the pages to the folder, with the files that they link to."""
    places = sources()
    for source, place in places.items():
        _copy(source, folder / place)
        if source.suffix == ".md":
            _adjust_links(source, places, folder)


def _copy(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(source, target)


def _adjust_links(source: Path, places: dict[Path, str], folder: Path) -> None:
    page = folder / places[source]

    def adjust(found: re.Match[str]) -> str:
        if not found["path"]:
            return found[0]
        target = (source.parent / found["path"]).resolve()
        place = places.get(target)
        if place is None:
            if not target.is_file():
                return found[0]  # Zensical and tests/docs/test_links.py report broken links.
            place = f"{target.relative_to(ROOT)}.txt"  # With this suffix, browsers display source code.
            _copy(target, folder / place)
        return f"]({os.path.relpath(folder / place, page.parent)}"

    text = _CODE_OR_LINK.sub(adjust, source.read_text("utf-8"))
    page.write_text(_ALERT.sub(_admonition, text), "utf-8")


def _admonition(alert: re.Match[str]) -> str:
    """Converts a box in GitHub's syntax to that of the site."""
    return f"!!! {alert[1].lower()}\n\n" + re.sub(r"(?m)^> ?", "    ", alert[2])


def write_for_assistants(staged: Path, site: Path) -> None:
    """Writes ``llms.txt``, ``llms-full.txt``, and a Markdown copy beside each page."""
    primer = (TOOLS / "primer.txt").read_text("utf-8")
    index = [f"# {CONFIG['site_name']}\n\n> {CONFIG['site_description']}\n\n{primer.strip()}"]
    full = []
    for section, pages in navigation():
        index.append(f"\n## {section}\n")
        for title, place in pages.items():
            text = (staged / place).read_text("utf-8")
            (site / place).write_text(text, "utf-8")
            index.append(f"- [{title}]({place})")
            full.append(f"<!-- {place} -->\n\n{text}")
    (site / "llms.txt").write_text("\n".join(index) + "\n", "utf-8")
    (site / "llms-full.txt").write_text("\n".join(full), "utf-8")


def build(project: Path) -> Path:
    """Builds the site in the folder that has ``mkdocs.yml``, and returns the site's folder."""
    staged = project / CONFIG["docs_dir"]
    site: Path = project / CONFIG["site_dir"]
    for folder in (staged, site):
        shutil.rmtree(folder, ignore_errors=True)
    stage(staged)
    built = subprocess.run(
        [sys.executable, "-m", "zensical", "build", "--clean", "--strict"],
        cwd=project,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    if built.returncode:
        sys.exit(re.sub(r"\x1b\[[\d;]*m", "", built.stdout))
    search.adjust(site, excluded=dict(navigation())["For contributors"].values())
    write_for_assistants(staged, site)
    return site


def main() -> None:
    build(ROOT)
    print(f"The site is built. To read it: python3 -m http.server -b 127.0.0.1 -d {CONFIG['site_dir']}")


if __name__ == "__main__":
    main()
