"""Replaces codes such as ``:tada:`` with emoji, also where they touch each other or other text."""

import re

from emoji import EMOJI_DATA, emojize

_CODES = frozenset(code for data in EMOJI_DATA.values() for code in (data["en"], *data.get("alias", ())))
_CANDIDATE = re.compile(r"(?=(:[\w+-]+:))")  # Candidates overlap, as in 12:30:tada:.
_BEFORE, _AFTER = re.compile(r"[A-Za-z0-9:./_-]*\Z"), re.compile(r"[A-Za-z0-9:]*")
_CONTEXT = 40
"""The number of characters on each side of a code that decide whether it is part of something else."""


def with_emoji(text: str) -> str:
    """Returns the text with an emoji for each known code. Times, addresses and names in code stay as they are."""
    return re.sub(r"\S+", lambda word: _replace_in_word(word[0]), text) if ":" in text else text


def _replace_in_word(word: str) -> str:
    """Replaces the emoji codes in a text without whitespace, except those that are part of a technical notation."""
    runs: list[tuple[int, int]] = []  # of codes that touch each other
    for match in _CANDIDATE.finditer(word):
        start, end = match.span(1)
        if match[1] in _CODES and (not runs or start >= runs[-1][1]):
            if runs and runs[-1][1] == start:
                start, _ = runs.pop()  # this code extends the previous run
            runs.append((start, end))
    pieces = []
    copied_up_to = 0
    for number, (start, end) in enumerate(runs):
        previous_end = runs[number - 1][1] if number else 0
        next_start = runs[number + 1][0] if number + 1 < len(runs) else len(word)
        before = _BEFORE.search(word, max(previous_end, start - _CONTEXT), start)
        after = _AFTER.match(word, end, min(next_start, end + _CONTEXT))
        if before and after and not _is_technical(before[0], word[start + 1 : end - 1], after[0]):
            pieces += [word[copied_up_to:start], emojize(word[start:end], language="alias")]
            copied_up_to = end
    return "".join([*pieces, word[copied_up_to:]])


def _is_technical(before: str, name: str, after: str) -> bool:
    """Returns whether the colons around a name are separators, as in a URL, a time or ``std::thread::spawn``, and not
    those of an emoji code."""
    if "://" in before or (name.isdigit() and re.search(r"\d$|\w[./]\w", before)):  # app.py:100: error
        return True
    if not before or not after or "::" in name:
        return False
    # 1:100:5, root:x:0, user:key:17, std::thread::spawn
    return name.isdigit() or (name.isalpha() and len(name) <= 2) or after[0].isdigit() or ":" in before + after
