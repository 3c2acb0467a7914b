"""Looks for jobs in the SQLite files that earlier releases would have used instead of the broker, or that a process
uses which imports the application under another name."""

from collections.abc import Collection
from contextlib import closing

from postroom.base.text.shell import shell_command
from postroom.brokers.connect import connect
from postroom.errors import SettingsError


def refuse_if_in_use(file: str, queues: Collection[str], broker: str) -> None:
    """Raises SettingsError if one of the application's ``queues`` has jobs, dead letters or workers in this file.
    Other queues may belong to another project."""
    url = f"sqlite:///{file}"
    with closing(connect(url)) as former:
        for queue in former.queues():
            if queue not in queues:
                continue
            figures = former.figures(queue)
            if figures.ready or figures.in_hand or figures.delayed or figures.dead or figures.consumers:
                raise SettingsError(
                    f"this application's broker is {broker}, but its queue {queue!r} has jobs or workers in {file}. "
                    "Stop the processes that use that file, and run "
                    f"`{shell_command(t'postroom move --from {url}')}` for "
                    "this application. If other projects share the file, add your queues' names to that command. "
                    "To keep the file instead, set POSTROOM_BROKER to its URL"
                )
