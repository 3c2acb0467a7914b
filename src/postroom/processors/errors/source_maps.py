"""Applies source maps to errors from browsers, so that they show the original code instead of the bundler's output.

A built script and its source map have the same debug id, which Sentry's SDK reports: see ``debug_ids.py``. So an old
script in a browser's cache is matched with its own map, and nothing is fetched from a URL in a report."""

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
lazy import ecma426

from postroom.django.toolkit import on_primary

from .debug_ids import with_debug_id
from .kinds import kind_of_report
from .models import SourceMap
from .old_data import legacy_kind_of_report
from .queues import ErrorOccurrences, Frame, RaisedException
from .secrets import without_literals

CONTEXT_LINES = 5
"""The number of source lines shown above and below the failing one."""
MAX_SOURCE_CHARACTERS = 20_000
"""The maximum amount of original source code in one report."""
MAX_SCRIPTS = 10
"""The number of source maps that are loaded for one error. Frames in further scripts stay unmapped."""


class Script(msgspec.Struct):
    """A source map in its stored form, which can be searched directly. Parsing the original takes seconds."""

    starts: bytes  # 64-bit integers: where each segment of the script starts, as line << 32 | column
    places: bytes  # four 32-bit integers for each segment: its source, line, column and name
    sources: list[str]
    lines: list[list[str]]  # of each source
    names: list[str]


def store(script: Path, source_map: Path) -> None:
    """Stores a script's source map in the database, and writes the debug id into both files if they lack it. Raises
    ValueError if the file is not a source map."""
    content = json.loads(source_map.read_text("utf-8-sig"))
    if not isinstance(content, dict) or not {"mappings", "sections"} & content.keys():
        raise ValueError("it has no mappings")
    before = script.read_bytes().decode()  # unlike read_text, this keeps the line endings
    code, debug_id, has_new_line = with_debug_id(before, content)
    if has_new_line:  # shift all mappings down: only a shebang, which is unmapped, can precede the new line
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
    """Converts the JSON of a source map into a ``Script``. Raises ValueError if its mappings are invalid."""
    sources: dict[str, int] = {}
    names: dict[str, int] = {"": 0}
    starts = array("Q")
    places = array("I")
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
    return Script(
        starts=starts.tobytes(), places=places.tobytes(), sources=list(sources), lines=lines, names=list(names)
    )


def with_sources(event: ErrorOccurrences) -> ErrorOccurrences:
    """Returns the event with its frames mapped to the original code, where source maps are stored. Its kinds are then
    recomputed, unless it has a custom fingerprint."""
    report = event.report
    # Innermost frames first, because they matter most and the number of scripts is limited.
    places = _resolve_positions(
        [frame for exception in reversed(report.exceptions) for frame in reversed(exception.frames)]
    )
    if not places:
        return event
    exceptions = _limit_source(
        [replace(exception, frames=_original_frames(exception.frames, places)) for exception in report.exceptions]
    )
    report = replace(report, exceptions=exceptions)
    if report.has_fingerprint:
        return replace(event, report=report)
    unmasked = kind_of_report(report, mask=False)
    masked = kind_of_report(report)
    return replace(event, report=report, kind=legacy_kind_of_report(report), same=unmasked, masked=masked)


GeneratedPosition = tuple[str, int, int]
"""A position in a built script: its debug id, line and column."""
OriginalPosition = tuple[Frame, str]
"""A position in the original code, as a frame, and the name of the function that is called there, or ""."""


def _resolve_positions(frames: list[Frame]) -> dict[GeneratedPosition, OriginalPosition]:
    """Returns the original position of each frame that a stored source map covers. It loads each map only once,
    because an untrusted report can alternate between scripts."""
    debug_ids = list(dict.fromkeys(frame.debug_id for frame in frames if frame.debug_id))
    stored = dict(on_primary(SourceMap.objects).filter(debug_id__in=debug_ids).values_list("debug_id", "stored"))
    places = {}
    for debug_id in [candidate for candidate in debug_ids if candidate in stored][:MAX_SCRIPTS]:
        script = _load(debug_id, stored[debug_id])
        for line, column in {(frame.line, frame.column) for frame in frames if frame.debug_id == debug_id}:
            if place := _look_up(script, line, column):
                places[debug_id, line, column] = place
    return places


@lru_cache(4)
def _load(debug_id: str, stored_at: float) -> Script:
    """Loads the source map with this debug id. ``stored_at`` keeps the cache from returning a replaced map."""
    packed = on_primary(SourceMap.objects).values_list("content", flat=True).get(debug_id=debug_id)
    return msgspec.msgpack.decode(zlib.decompress(packed), type=Script)


def _look_up(script: Script, line: int, column: int) -> OriginalPosition | None:
    """Returns the original position for a line and column of a built script, both counted from 1. Returns None if the
    position is not mapped."""
    starts = memoryview(script.starts).cast("Q")
    piece = bisect_right(starts, max(line - 1, 0) << 32 | max(column - 1, 0)) - 1
    if piece < 0 or starts[piece] >> 32 != line - 1:
        return None
    source, line, column, name = memoryview(script.places).cast("I")[4 * piece : 4 * piece + 4]
    file = script.sources[source]
    if not file:
        return None
    first = max(line - CONTEXT_LINES, 0)
    context = [without_literals(text) for text in script.lines[source][first : line + CONTEXT_LINES + 1]]
    in_app = "node_modules/" not in file
    frame = Frame(
        file=file.lstrip("./")[:300],
        function="",
        line=line + 1,
        column=column + 1,
        in_app=in_app,
        first=first + 1,
        source=context,
    )
    return frame, script.names[name]


def _original_frames(frames: list[Frame], places: dict[GeneratedPosition, OriginalPosition]) -> list[Frame]:
    """Returns the frames with their original positions, where known. A function's original name is taken from the
    call in the preceding frame."""
    original = []
    called = ""  # the name of the function that the preceding frame calls
    for frame in frames:
        place, name = places.get((frame.debug_id, frame.line, frame.column), (None, ""))
        if place is not None:
            function = (called or frame.function)[:200]
            frame = replace(place, function=function, variables=frame.variables, debug_id=frame.debug_id)
        original.append(frame)
        called = name
    return original


def _limit_source(exceptions: list[RaisedException]) -> list[RaisedException]:
    """Returns the exceptions without the source code that exceeds ``MAX_SOURCE_CHARACTERS``. The innermost frames of
    the reported exception have priority."""
    characters_left = MAX_SOURCE_CHARACTERS
    kept = []
    for exception in reversed(exceptions):
        frames = []
        for frame in reversed(exception.frames):
            characters_left -= sum(map(len, frame.source))
            frames.append(frame if characters_left > 0 else replace(frame, source=[]))
        kept.append(replace(exception, frames=frames[::-1]))
    return kept[::-1]
