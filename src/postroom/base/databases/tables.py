"""The tables that Postroom keeps in the application's database. ``Dialect`` creates them.

In a Django project, migrations create the same tables, and the models describe their columns.
"""

from typing import Final

from postroom.errors import OutboxError

OUTBOX: Final = "postroom_outbox"
RELAY: Final = "postroom_relay"
INBOX: Final = "postroom_inbox"
RESULTS: Final = "postroom_results"

HEARTBEAT_TIMEOUT: Final = 30.0
"""Seconds without a heartbeat after which a relay counts as dead."""

COLUMNS: Final = {
    OUTBOX: (
        "id {id}",
        "queue varchar(100) NOT NULL",
        "published double precision NOT NULL",
        "meta {bytes} NOT NULL",
        "body {bytes} NOT NULL",
    ),
    RELAY: ("name varchar(128) NOT NULL PRIMARY KEY", "seen double precision NOT NULL"),
    INBOX: (
        "queue varchar(100) NOT NULL",
        "event_id varchar(128) NOT NULL",
        "at double precision NOT NULL",
        "run varchar(32) NOT NULL DEFAULT ''",
        "PRIMARY KEY (queue, event_id)",
    ),
    RESULTS: (
        "queue varchar(100){exact} NOT NULL",
        "event varchar(128){exact} NOT NULL",
        "step varchar(255){exact} NOT NULL",
        "item bigint NOT NULL",
        "state integer NOT NULL",
        "source {text} NOT NULL",
        "body {bytes} NOT NULL",
        "at double precision NOT NULL",
        "expires double precision",
        "PRIMARY KEY (queue, event, step, item)",
    ),
}
INDEXES: Final = {
    OUTBOX: {"postroom_outbox_queue": "queue, id"},
    INBOX: {"postroom_inbox_at": "at"},
    RESULTS: {"postroom_results_expiring": "expires", "postroom_results_flows": "queue, state, at"},
}
TABLES: Final = tuple(COLUMNS)

BROKER_FILE_ID: Final = 0x506F7374  # "Post"
"""The ``application_id`` of the SQLite broker's file, which must not be given these tables."""


class MissingTables(OutboxError):
    """The database does not have the outbox's tables."""
