"""Reads the tables of public names in docs/reference/public-interface.md and ARCHITECTURE.md."""

import re
from collections import defaultdict
from pathlib import Path

import postroom

ROOT = Path(__file__).resolve().parents[1]
FOR_USERS = "Modules and names"
FOR_PROGRAMS = "Names that other programs refer to"
PAGES = {FOR_USERS: ROOT / "docs/reference/public-interface.md", FOR_PROGRAMS: ROOT / "ARCHITECTURE.md"}


def listed(*headings):
    """Returns the names of each module in the tables under these headings."""
    names_by_module = defaultdict(set)
    for heading in headings:
        section = PAGES[heading].read_text("utf-8").split(f"\n## {heading}\n")[1].split("\n## ")[0]
        for module, cell in re.findall(r"^\| `([\w.]+)` \|([^|]*)\|", section, re.MULTILINE):
            names_by_module[module] |= set(postroom.__all__ if module == "postroom" else re.findall(r"`(\w+)`", cell))
    return dict(names_by_module)
