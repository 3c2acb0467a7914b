"""Keeps phrases that are not ordinary English, and advice for another command, out of what users read."""

import re
from pathlib import Path

import postroom

SOURCE = Path(postroom.__file__).parent
TOKEN = re.compile(r'''""".*?"""|\#[^\n]*|"(?:[^"\\\n]|\\.)*"|'(?:[^'\\\n]|\\.)*\'''', re.DOTALL)
LINE_BREAK = re.compile(r'(?<!")"\n\s*f?"(?!")')
BAD_PHRASE = re.compile(
    r" (?:(?<![Tt]here )is no (?!longer)|is none of|are the most|something else than|in vain|to go on:|look whether"
    r"|running ha(?:s|ve) |jobs? that computes?|(?:app|database) of Django|(?:a|by|no|run|start) process_queue)"
)


def messages(path: Path) -> list[str]:
    """Returns a module's string literals, except those in triple quotes. Parsing every module would take seconds."""
    tokens = TOKEN.findall(LINE_BREAK.sub("", path.read_text("utf-8")))
    return [token[1:-1] for token in tokens if not token.startswith(('"""', "#"))]


def test_messages_avoid_known_bad_phrases() -> None:
    texts = [(path, text) for path in SOURCE.rglob("*.py") for text in messages(path)]
    pages = [*SOURCE.rglob("*.html"), SOURCE / "cli" / "troubleshooting.md"]
    texts += [(path, line) for path in pages for line in path.read_text("utf-8").splitlines()]
    assert any("is not a queue" in text for _, text in texts)
    assert [f"{path.name}: {text}" for path, text in texts if BAD_PHRASE.search(f" {text}")] == []
