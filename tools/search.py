"""Adjusts the search of the built site: what is in its index, and how it treats a word that a page lacks."""

import json
from collections.abc import Collection
from pathlib import Path

import yaml

TOOLS = Path(__file__).resolve().parent
KEYWORDS: dict[str, str] = yaml.safe_load((TOOLS / "keywords.yml").read_text("utf-8"))


def adjust(site: Path, excluded: Collection[str]) -> None:
    """Removes the excluded pages from the index, adds the keywords, and extends the script that searches."""
    index_file = site / "search.json"
    index = json.loads(index_file.read_text("utf-8"))
    index["items"] = [section for section in index["items"] if _page(section["location"]) not in excluded]
    for section in index["items"]:
        if "#" not in section["location"]:
            section["keywords"] = KEYWORDS.get(_page(section["location"]), "")
    index_file.write_text(json.dumps(index), "utf-8")

    (worker,) = site.glob("assets/javascripts/workers/search.*.js")
    with worker.open("a", encoding="utf-8") as script:
        script.write("\n" + (TOOLS / "search.js").read_text("utf-8"))


def _page(location: str) -> str:
    return location.partition(".html")[0] + ".md"
