"""Empties the outboxes for some queues and returns, for ``worker --until-empty`` and after an outage of RabbitMQ."""

from collections.abc import Collection
from contextlib import closing, suppress

from postroom.base.databases.tables import MissingTables
from postroom.base.wire.reserved_names import CONTROLS
from postroom.errors import PostroomError

from .drain import DrainOutcome, drain
from .sources import sources


def drain_outboxes(queues: Collection[str]) -> str:
    """Publishes the committed rows of these queues, whichever process has written them. Returns an empty string when
    the broker has all of them, and otherwise the reason why it may not."""
    wanted = {*queues, CONTROLS}  # A change of limits may pause some of their jobs.
    try:
        for source in sources():
            with suppress(MissingTables), closing(source.open()) as database:
                if not database.writable():
                    continue
                for queue in database.queues():
                    while queue in wanted and drain(database, queue, wait=True) is DrainOutcome.MORE:
                        pass
    except PostroomError as error:
        return str(error)
    return ""
