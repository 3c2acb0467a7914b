"""The work in the broker's schema that a copy of the database holds back. See ``base.databases.origin``."""

from typing import Final

from postroom.base.databases.origin import Store, removed_rows, work_in_results

from .liveness import LIVE

STORE: Final = Store(
    results="postroom.results",
    work=(
        removed_rows("waiting jobs", "postroom.events", "published, lane, id, headers, body", "seq"),
        removed_rows("delayed jobs", "postroom.delayed", "due, published, lane, id, headers, body", "seq"),
        removed_rows("dead letters", "postroom.dead", "published, queue, id, headers, body", "seq"),
        *work_in_results("postroom.results"),
    ),
    in_use=f"EXISTS ({LIVE})",
    # The next epoch then discards the sessions, claims and positions, as it does after a crash.
    reset="DELETE FROM postroom.lines; DELETE FROM postroom.epoch;",
)
