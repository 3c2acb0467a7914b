"""Writes debug ids into built scripts.

A script and its source map have the same id, and the script registers it for Sentry's SDK when it runs.
https://github.com/tc39/ecma426/blob/main/proposals/debug-id.md"""

import hashlib
import re
from itertools import takewhile
from typing import Any
from uuid import UUID

_ID = r"([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})"
_COMMENT = re.compile(rf"//# debugId={_ID}\s*", re.IGNORECASE)
_REGISTERED = re.compile(rf"""_sentryDebugIds\b[^"'`\n]{{1,200}}=\s*["'`]{_ID}["'`]""", re.IGNORECASE)
"""Matches the code that registers an id. It is loose, because Sentry's tools and this module write that code
differently, and minifiers change it."""
_REGISTER = (
    '!function(){try{var g=typeof globalThis=="undefined"?self:globalThis,s=new Error().stack;'
    's&&((g._sentryDebugIds=g._sentryDebugIds||{})[s]="%s")}catch(e){}}();\n'
)
_DIRECTIVE = re.compile(
    r"""(?>\s|//[^\n]*+\n|/\*(?>[^*]|\*(?!/))*+\*/)*+("[^"\\\n]*+"|'[^'\\\n]*+')[ \t]*+(?:;|(?=\r?\n|$))"""
)


def with_debug_id(code: str, source_map: dict[str, Any]) -> tuple[str, str, bool]:
    """Adds a debug id to a script so that Sentry's SDK finds it. Returns the new code, the id, and whether a line was
    inserted at the top."""
    debug_id = _existing_id(code, source_map) or str(
        UUID(bytes=hashlib.sha256(code.encode()).digest()[:16], version=4)
    )
    registered = {registered_id.lower() for registered_id in _REGISTERED.findall(code)}
    for other in registered - {debug_id}:
        # A bundled library's id would apply to the whole script. The replacement has the same length, so the
        # source map stays valid.
        code = re.sub(other, debug_id, code, flags=re.IGNORECASE)
    if debug_id not in _trailing_ids(code)[-1:]:
        if not code.endswith("\n"):
            code += "\n"
        code += f"//# debugId={debug_id}\n"
    if debug_id in registered:
        return code, debug_id, False
    preamble = re.match(r"\ufeff?(?:#![^\n]*\n)?", code)  # a byte order mark and a shebang must stay first
    offset = preamble.end() if preamble else 0
    return f"{code[:offset]}{_directives(code, offset)}{_REGISTER % debug_id}{code[offset:]}", debug_id, True


def _existing_id(code: str, source_map: dict[str, Any]) -> str | None:
    """Returns the debug id that the script or its source map already has, or None. An id that appears in one of the
    original sources belongs to a bundled library, and is ignored."""
    map_id = source_map.get("debugId") or source_map.get("debug_id")
    if isinstance(map_id, str) and re.fullmatch(_ID, map_id, re.IGNORECASE):
        return map_id.lower()
    sources = [text.lower() for text in source_map.get("sourcesContent") or [] if text]
    # Without the sources, the script's registered id cannot be told from a library's.
    ids = [*(_REGISTERED.findall(code) if sources else []), *_trailing_ids(code)]
    return next(
        (debug_id.lower() for debug_id in reversed(ids) if not any(debug_id.lower() in text for text in sources)),
        None,
    )


def _trailing_ids(code: str) -> list[str]:
    """Returns the ids in the script's trailing ``//# debugId=`` comments, in order. Bundlers keep such comments of
    libraries too, but not at the end."""
    comments = takewhile(lambda line: line.startswith("//"), reversed(code.rstrip().splitlines()))
    return [match[1].lower() for line in comments if (match := _COMMENT.fullmatch(line))][::-1]


def _directives(code: str, start: int) -> str:
    """Returns the directives, such as "use strict", that start at offset ``start``. They only take effect at the top
    of a script, so an inserted first line must repeat them."""
    directives = ""
    while match := _DIRECTIVE.match(code, start):
        directives += f"{match[1]};"
        start = match.end()
    return directives
