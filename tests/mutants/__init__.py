"""Small faults that are injected on purpose, to test the tests. ``make mutants`` applies them one by one."""

import tomllib
from pathlib import Path

import msgspec
from msgspec import Struct

ROOT = Path(__file__).resolve().parents[2]


class Edit(Struct, forbid_unknown_fields=True):
    file: str
    old: str
    new: str


class Mutant(Struct, forbid_unknown_fields=True):
    """An entry of ``faults.toml``."""

    name: str
    promises: list[int]
    fault: str
    edits: list[Edit]
    caught_by: str

    def sources(self, root: Path = ROOT) -> dict[Path, str]:
        """Returns the mutated text of each file. Raises ValueError if an edit no longer fits the source."""
        texts: dict[Path, str] = {}
        for edit in self.edits:
            path = root / "src/postroom" / edit.file
            text = texts.get(path) or path.read_text()
            if (count := text.count(edit.old)) != 1:
                raise ValueError(f"mutant {self.name}: {edit.file} has {edit.old!r} {count} times; update the edit")
            texts[path] = text.replace(edit.old, edit.new)
        return texts


def load() -> list[Mutant]:
    tables = tomllib.loads(Path(__file__).with_name("faults.toml").read_text())
    return msgspec.convert(tables["mutant"], list[Mutant])
