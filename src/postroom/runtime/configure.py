"""``configure``: the settings of an application that does not use Django."""

import os
import sys
from collections.abc import Mapping, Sequence

from postroom.settings import SETTINGS

from .runtime import current


def configure(
    *,
    broker: str | None = None,
    secrets: str | os.PathLike[str] | None = None,
    app: str | None = None,
    publish_timeout: float | None = None,
    management: str | None = None,
    outbox: str | None = None,
    programs: Mapping[str, str | Sequence[str]] | None = None,
    live_secret: str | None = None,
    live_url: str | None = None,
    live_origins: Sequence[str] | None = None,
    alerts: str | None = None,
    namespace: str | None = None,
    base_dir: str | os.PathLike[str] | None = None,
) -> None:
    """Settings of an application that is not Django's. Call it once, where the application is imported.

    ``broker``: a URL, ``sqlite:///postroom.db`` by default. ``secrets``: an INI file whose section ``[secrets]`` has
    ``rabbitmq_password = …`` or ``postgresql_password = …``, or a file that is the password in one line. ``app``: the
    module that declares queues and workers, for commands. ``publish_timeout``: seconds. ``management``: where
    RabbitMQ's management API answers, ``http://mq1:15672``, which tells commands more than AMQP does. ``outbox``: the
    function that opens a connection to the database of the outbox, ``"shop.database:connect"``, for ``postroom
    relay``. ``programs``: what ``postroom run`` starts beside the processors, by name: ``{"web": "python manage.py
    runserver"}``. ``live_secret``: signs the tokens of browsers that receive live events; without it there are none.
    ``live_url``: where browsers find the live server, ``"/live/"`` by default; ``":8001/live/"`` is a port of the
    page's own host. ``live_origins``: other sites whose pages may connect to it. ``alerts``: a webhook, or a mail
    server and an address, that is told when a queue stands still or gives events up. ``namespace``: gives the project
    names of its own in a broker that it shares with others. Relative paths start at ``base_dir``, by default the
    folder of the module that calls this."""
    given = {name: value for name, value in locals().items() if name in SETTINGS and value is not None}
    if base_dir is None:
        from pathlib import Path

        base_dir = Path(sys._getframe(1).f_code.co_filename).resolve().parent
    current().configuration.use(given, base_dir, "configure()")
