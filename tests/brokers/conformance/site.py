"""The brokers under test. A new broker needs a site here and a line in ``SITES``, but no new test."""

import itertools
import os
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import ClassVar, Protocol, TypeVar

from postroom.base.wire.message import Message, new_id
from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.brokers.session import Delivery
from testbed.postgres import Postgres
from testbed.proxy import Proxy
from testbed.rabbit import RabbitNode

from .consumer import Consumer
from .remote import RemoteConsumer

_numbers = itertools.count(1)


class _Closable(Protocol):
    def close(self) -> None: ...


C = TypeVar("C", bound=_Closable)


class Site:
    """A broker under test, which opens clients and consumers and closes them after each test.

    ``redelivery_timeout`` is the number of seconds within which the events of a crashed consumer are redelivered.
    """

    name: str
    url: str
    redelivery_timeout = 1.0
    unreachable: str | None = None
    """A URL for this kind of broker to which connecting fails."""
    unreachable_location = ""
    """The text that the error for that URL must contain."""

    def __init__(self) -> None:
        self._resources: list[_Closable] = []
        self.sever: Callable[[], None] | None = None
        """Cuts the connections of ``severable`` consumers. It is None if the broker has no server."""
        self.kill_server: Callable[[], None] | None = None
        """Kills the server with SIGKILL and restarts it. It is None if the broker has no server."""

    @property
    def other_processes(self) -> bool:
        return connect(self.url).other_processes

    @property
    def capabilities(self) -> Broker:
        """An unconnected broker of this kind, which states its abilities."""
        return connect(self.url)

    def broker(self) -> Broker:
        """Returns a new broker object, which is closed after the test."""
        return self._close_later(connect(self.url))

    def consumer(self, broker: Broker | None = None) -> Consumer:
        return self._close_later(Consumer(broker or self.broker()))

    def killable_consumer(self) -> Consumer | RemoteConsumer:
        """Returns a consumer that supports ``crash``."""
        return self._close_later(RemoteConsumer(self.url)) if self.other_processes else self.consumer()

    def skip_lease(self, crashed: Consumer | RemoteConsumer) -> None:
        """Ends the lease of a crashed consumer, if the broker has no other way to notice the crash."""

    def severable_broker(self) -> Broker:
        """Returns a broker object whose connections ``sever`` cuts."""
        return self.broker()

    def severable(self) -> Consumer:
        """Returns a consumer whose connections ``sever`` cuts."""
        return self.consumer(self.severable_broker())

    def close(self) -> None:
        """Closes the test's broker objects and consumers, newest first."""
        resources, self._resources = self._resources, []
        for resource in reversed(resources):
            resource.close()

    def end(self) -> None:
        """Releases the site's resources after its last test."""
        self.close()

    def _close_later(self, resource: C) -> C:
        self._resources.append(resource)
        return resource


class Memory(Site):
    name = "memory"

    def __init__(self) -> None:
        super().__init__()
        self.url = f"memory://conformance-{next(_numbers)}"


class SQLite(Site):
    name = "sqlite"

    def __init__(self) -> None:
        super().__init__()
        self._folder = tempfile.TemporaryDirectory(prefix="postroom-conformance-")
        self.url = f"sqlite:///{Path(self._folder.name).resolve()}/postroom.db"
        missing_folder = Path(self._folder.name).resolve() / "missing"
        self.unreachable = f"sqlite:///{missing_folder}/postroom.db"
        self.unreachable_location = str(missing_folder)

    def end(self) -> None:
        super().end()
        self._folder.cleanup()


class RabbitMQ(Site):
    name = "rabbitmq"
    redelivery_timeout = 2.0

    def __init__(self, node: RabbitNode) -> None:
        super().__init__()
        self.url = f"{node.url}?namespace=conformance"  # other tests run without a namespace
        self._proxy = Proxy(node.port)
        self.sever = self._proxy.cut
        self.unreachable = "amqp://guest:hushhush@127.0.0.1:1/%2F"  # Nothing listens there.
        self.unreachable_location = "127.0.0.1:1"
        self._proxy_url = self._proxy.through(self.url)

        def kill_server() -> None:
            # It would lose its first stream if that is younger than a second.
            node.evaluate("ok = dets:sync(maps:get(directory_rev, maps:get(names, ra_system:fetch(coordination))))")
            node.kill()
            node.start()

        self.kill_server = kill_server

    def severable_broker(self) -> Broker:
        return self._close_later(connect(self._proxy_url))

    def end(self) -> None:
        super().end()
        self._proxy.close()


class PostgreSQL(Site):
    """A database with a restrictive configuration.

    The role owns only the schema of the queues, and its settings break code that relies on PostgreSQL's defaults.
    All tables are in a publication, as they are with logical replication.
    """

    name = "postgresql"
    settings: ClassVar = {
        "default_transaction_isolation": "serializable",
        "lock_timeout": "50ms",
        "idle_in_transaction_session_timeout": "100ms",
        # These two also apply between the login and the first statement, which a busy machine may delay.
        "statement_timeout": "5s",
        "idle_session_timeout": "5s",
    }

    def __init__(self, server: Postgres) -> None:
        super().__init__()
        self.server = server
        self.database = new_queue()
        server.create(self.database)
        server.execute(f'REVOKE ALL ON DATABASE "{self.database}" FROM PUBLIC')
        server.create_role(self.database, **self.settings)
        server.execute(f'GRANT CONNECT ON DATABASE "{self.database}" TO "{self.database}"')
        server.execute(f'CREATE SCHEMA postroom AUTHORIZATION "{self.database}"', self.database)
        server.execute("CREATE PUBLICATION everything FOR ALL TABLES", self.database)
        self.url = server.address(self.database, self.database)
        self._proxy = Proxy(server.port)
        self.sever = self._proxy.cut
        self.unreachable = "postgresql://postroom:hushhush@127.0.0.1:1/postroom"  # Nothing listens there.
        self.unreachable_location = "127.0.0.1:1"

        def kill_server() -> None:
            server.kill()
            server.start()

        self.kill_server = kill_server

    def severable_broker(self) -> Broker:
        return self._close_later(connect(self._proxy.through(self.url)))

    def end(self) -> None:
        super().end()
        self._proxy.close()
        self.server.drop(self.database)
        self.server.execute(f'DROP ROLE "{self.database}"')


class PooledPostgreSQL(PostgreSQL):
    """A database behind PgBouncer, where each transaction may run in another session of the server.

    A consumer's crash is noticed only when its lease expires.
    """

    name = "pgbouncer"
    redelivery_timeout = 31.0
    settings: ClassVar = PostgreSQL.settings | {"idle_session_timeout": "0"}  # The pooler keeps idle sessions.

    def skip_lease(self, crashed: Consumer | RemoteConsumer) -> None:
        assert isinstance(crashed, RemoteConsumer)
        self.server.execute(f"UPDATE postroom.sessions SET lease = 0 WHERE name = '{crashed.name}'", self.database)


SITES = {site.name: site for site in (Memory, SQLite, RabbitMQ, PostgreSQL, PooledPostgreSQL)}


def message(number: int = 0, **headers: str | int | float | bool) -> Message:
    """Returns a small message with ``number`` in its payload."""
    return Message(new_id(), b'{"number": %d}' % number, headers, 1_700_000_000.25 + number)


def messages(count: int) -> list[Message]:
    return [message(number) for number in range(count)]


def ids(events: list[Message] | list[Delivery]) -> list[str]:
    return [event.message.id if isinstance(event, Delivery) else event.id for event in events]


def letters(broker: Broker, queue: str) -> list[Message]:
    """Returns the queue's dead letters, oldest first, without removing them."""
    messages: list[Message] = []

    def collect(letter: Message) -> SweepAction:
        messages.append(letter)
        return SweepAction.KEEP

    assert broker.sweep_dead(queue, collect)[SweepAction.KEEP] == len(messages)
    return messages


def new_queue() -> str:
    """Returns a unique queue name."""
    return f"q{os.getpid()}.{new_id()[-10:].lower()}"
