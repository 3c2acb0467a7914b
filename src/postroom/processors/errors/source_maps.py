"""Shows the errors of browsers in the code that was written, instead of the code that a bundler has made of it.

A built script and its source map have the same id: see ``debug_ids.py``. Sentry's library reports it. So an old
script in somebody's cache is matched with its own map, and nothing is fetched from an address that a report names."""

import json
import time
import zlib
from array import array
from bisect import bisect_right
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Any

import msgspec

from .debug_ids import with_debug_id
from .kinds import kind_of_report
from .legacy_kinds import released_kind_of_report
from .models import SourceMap
from .queues import Frame, Occurred, Raised
from .secrets import without_literals

AROUND = 5
"""Lines of source code that are shown above and below the one that failed."""
MOST_CHARACTERS = 20_000
"""Of source code in a report."""
MOST_SCRIPTS = 10
"""If an error went through more scripts, the further ones are shown as they were built."""


class Script(msgspec.Struct):
    """What we store of a source map. It can be searched at once, while parsing a source map takes seconds."""

    starts: bytes  # numbers of 64 bits: where each piece of the script starts, as line << 32 | column
    places: bytes  # four numbers of 32 bits for each piece: its source, line, column and name
    sources: list[str]
    lines: list[list[str]]  # of each source
    names: list[str]


def store(script: Path, source_map: Path) -> None:
    """Stores the map, and writes its debug id into both files, if they have none yet. Raises ValueError if it is no
    source map."""
    content = json.loads(source_map.read_text("utf-8-sig"))
    if not isinstance(content, dict) or not {"mappings", "sections"} & content.keys():
        raise ValueError("it has no mappings")
    before = script.read_bytes().decode()  # unlike read_text, it keeps the ends of lines
    code, debug_id, has_new_line = with_debug_id(before, content)
    if has_new_line:  # nothing above it is in the map, because only a line for the shell can be there
        if "mappings" in content:
            content["mappings"] = f";{content['mappings']}"
        for section in content.get("sections", []):
            section["offset"]["line"] += 1
    packed = zlib.compress(msgspec.msgpack.encode(_parse(content)))
    if code != before or content.get("debugId") != debug_id:
        script.write_bytes(code.encode())
        source_map.write_text(json.dumps({**content, "debugId": debug_id}), "utf-8")
    SourceMap.objects.update_or_create(debug_id=debug_id, defaults={"content": packed, "stored": time.time()})


def _parse(content: dict[str, Any]) -> Script:
    import ecma426  # only this command needs it

    sources: dict[str, int] = {}
    names: dict[str, int] = {"": 0}
    starts, places = array("Q"), array("I")
    try:
        pieces = ecma426.decode(content)
        for piece in sorted(pieces, key=lambda piece: (piece.generated_line, piece.generated_column)):
            starts.append(piece.generated_line << 32 | piece.generated_column)
            source = sources.setdefault(piece.source, len(sources))
            name = names.setdefault(piece.name or "", len(names))
            places.extend((source, piece.original_line, piece.original_column, name))
    except (TypeError, OverflowError) as error:
        raise ValueError(str(error)) from error
    texts: dict[str, str] = {}
    for part in [content, *(section["map"] for section in content.get("sections", []))]:
        texts.update(zip(part.get("sources", []), part.get("sourcesContent") or [], strict=False))
    lines = [[line[:200] for line in (texts.get(source) or "").splitlines()] for source in sources]
    return Script(starts.tobytes(), places.tobytes(), list(sources), lines, list(names))


def with_sources(event: Occurred) -> Occurred:
    """The event with the places and lines of the original code, as far as its maps are stored."""
    report = event.report
    # The function that failed is the last one, and matters most.
    places = _places([frame for each in reversed(report.exceptions) for frame in reversed(each.frames)])
    if not places:
        return event
    exceptions = _limited([replace(each, frames=_original(each.frames, places)) for each in report.exceptions])
    report = replace(report, exceptions=exceptions)
    if report.has_fingerprint:
        return replace(event, report=report)
    same, masked = kind_of_report(report, mask=False), kind_of_report(report)
    return replace(event, report=report, kind=released_kind_of_report(report), same=same, masked=masked)


Built = tuple[str, int, int]
"""A place in a built script: its debug id, line and column."""
Written = tuple[Frame, str]
"""The same place in the code that was written, and the name of the function that is called there, if known."""


def _places(frames: list[Frame]) -> dict[Built, Written]:
    """Loads each script only once, because a stranger can name them in any order."""
    named = list(dict.fromkeys(frame.debug_id for frame in frames if frame.debug_id))
    stored = set(SourceMap.objects.filter(debug_id__in=named).values_list("debug_id", flat=True))
    places = {}
    for debug_id in [each for each in named if each in stored][:MOST_SCRIPTS]:
        script = _load(debug_id)
        for line, column in {(frame.line, frame.column) for frame in frames if frame.debug_id == debug_id}:
            if place := _look_up(script, line, column):
                places[debug_id, line, column] = place
    return places


@lru_cache(4)
def _load(debug_id: str) -> Script:
    packed = SourceMap.objects.values_list("content", flat=True).get(debug_id=debug_id)
    return msgspec.msgpack.decode(zlib.decompress(packed), type=Script)


def _look_up(script: Script, line: int, column: int) -> Written | None:
    starts = memoryview(script.starts).cast("Q")
    piece = bisect_right(starts, max(line - 1, 0) << 32 | max(column - 1, 0)) - 1
    if piece < 0 or starts[piece] >> 32 != line - 1:
        return None
    source, line, column, name = memoryview(script.places).cast("I")[4 * piece : 4 * piece + 4]
    file = script.sources[source]
    if not file:
        return None
    first = max(line - AROUND, 0)
    around = [without_literals(each) for each in script.lines[source][first : line + AROUND + 1]]
    in_app = "node_modules/" not in file
    frame = Frame(file.lstrip("./")[:300], "", line + 1, column + 1, in_app, first + 1, around)
    return frame, script.names[name]


def _original(frames: list[Frame], places: dict[Built, Written]) -> list[Frame]:
    original = []
    called = ""  # by the frame before
    for frame in frames:
        place, name = places.get((frame.debug_id, frame.line, frame.column), (None, ""))
        if place is not None:
            function = (called or frame.function)[:200]
            frame = replace(place, function=function, variables=frame.variables, debug_id=frame.debug_id)
        original.append(frame)
        called = name
    return original


def _limited(exceptions: list[Raised]) -> list[Raised]:
    """Leaves out source code that would make the report too large."""
    left = MOST_CHARACTERS
    kept = []
    for exception in reversed(exceptions):
        frames = []
        for frame in reversed(exception.frames):
            left -= sum(map(len, frame.source))
            frames.append(frame if left > 0 else replace(frame, source=[]))
        kept.append(replace(exception, frames=frames[::-1]))
    return kept[::-1]
