"""SQL for *timed* events: those that wait in their lines until the time in the header ``NOT_BEFORE``.

They are rows of ``events``, like the ready ones. Two indexes keep the kinds apart, and neither has the ordinary
events of a queue without keys. A query uses an index only if it repeats these expressions, so they must not change.
"""

from typing import Final

from postroom.base.wire.headers import NOT_BEFORE

# The headers may be invalid JSON, so they are not parsed.
_LABEL: Final = f"""'"{NOT_BEFORE}":'"""
_NUMBER: Final = f"substring(left(split_part(headers, {_LABEL}, 2), 20), '^ *[0-9]+[.]?[0-9]*')"

DUE: Final = f"coalesce({_NUMBER}::float8, 0)"
IS_TIMED: Final = f"strpos(headers, {_LABEL}) > 0"
IS_UNTIMED: Final = f"strpos(coalesce(headers, ''), {_LABEL}) = 0"
IS_UNTIMED_IN_SHARD: Final = f"strpos(lane, '#') > 0 AND {IS_UNTIMED}"

TIMED_INDEX: Final = "events_timed"
DUE_TIME_INDEXES: Final = {
    TIMED_INDEX: f"postroom.events (lane, ({DUE})) WHERE {IS_TIMED}",
    "events_untimed": f"postroom.events (lane, seq) WHERE {IS_UNTIMED_IN_SHARD}",
}
"""The table and the key of each index, by its name."""
