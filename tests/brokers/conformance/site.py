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


class _Closes(Protocol):
    def close(self) -> None: ...


C = TypeVar("C", bound=_Closes)


class Site:
    """A broker's address. ``back_within``: seconds until another consumer can take a dead one's events."""

    name: str
    url: str
    back_within = 1.0
    unreachable: str | None = None
    """A URL of this kind where nothing can be reached."""
    names_unreachable = ""
    """What the error about ``unreachable`` must name."""

    def __init__(self) -> None:
        self._opened: list[_Closes] = []
        self.sever: Callable[[], None] | None = None
        """Cuts the connections of holds from ``severable``, where there is a connection that can be cut."""
        self.kill_server: Callable[[], None] | None = None
        """SIGKILL to the server and a new start, where there is a server."""

    @property
    def other_processes(self) -> bool:
        return connect(self.url).other_processes

    @property
    def can(self) -> Broker:
        """An unconnected broker of this kind, which states its abilities."""
        return connect(self.url)

    def broker(self) -> Broker:
        """A broker object of its own, closed after the test."""
        return self._opening(connect(self.url))

    def consumer(self, broker: Broker | None = None) -> Consumer:
        return self._opening(Consumer(broker or self.broker()))

    def mortal(self) -> Consumer | RemoteConsumer:
        """A consumer that can be killed."""
        return self._opening(RemoteConsumer(self.url)) if self.other_processes else self.consumer()

    def skip_lease(self, crashed: Consumer | RemoteConsumer) -> None:
        """Ends the lease of a crashed consumer, if the broker has no other way to notice the crash."""

    def severable_broker(self) -> Broker:
        """A broker object whose connections ``sever`` cuts."""
        return self.broker()

    def severable(self) -> Consumer:
        """A consumer of such a broker object."""
        return self.consumer(self.severable_broker())

    def close(self) -> None:
        """Closes what the test has opened, the latest first."""
        opened, self._opened = self._opened, []
        for each in reversed(opened):
            each.close()

    def end(self) -> None:
        """After the last test."""
        self.close()

    def _opening(self, opened: C) -> C:
        self._opened.append(opened)
        return opened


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
        missing = Path(self._folder.name).resolve() / "missing"
        self.unreachable = f"sqlite:///{missing}/postroom.db"
        self.names_unreachable = str(missing)

    def end(self) -> None:
        super().end()
        self._folder.cleanup()


class RabbitMQ(Site):
    name = "rabbitmq"
    back_within = 2.0

    def __init__(self, node: RabbitNode) -> None:
        super().__init__()
        self.url = f"{node.url}?namespace=conformance"  # other tests run without a namespace
        self._proxy = Proxy(node.port)
        self.sever = self._proxy.cut
        self.unreachable = "amqp://guest:hushhush@127.0.0.1:1/%2F"  # a port that nobody can have
        self.names_unreachable = "127.0.0.1:1"
        self._through_proxy = self._proxy.through(self.url)

        def kill_server() -> None:
            # It would lose its first stream if that is younger than a second: see docs/reference/brokers.md.
            node.evaluate("ok = dets:sync(maps:get(directory_rev, maps:get(names, ra_system:fetch(coordination))))")
            node.kill()
            node.start()

        self.kill_server = kill_server

    def severable_broker(self) -> Broker:
        return self._opening(connect(self._through_proxy))

    def end(self) -> None:
        super().end()
        self._proxy.close()


class PostgreSQL(Site):
    """As strict as any installation: the role owns nothing but the schema of the queues, its settings would fail
    whoever relied on the usual ones, and all tables are in a publication, as where another system copies them."""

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
        self.unreachable = "postgresql://postroom:hushhush@127.0.0.1:1/postroom"  # a port that nobody can have
        self.names_unreachable = "127.0.0.1:1"

        def kill_server() -> None:
            server.kill()
            server.start()

        self.kill_server = kill_server

    def severable_broker(self) -> Broker:
        return self._opening(connect(self._proxy.through(self.url)))

    def end(self) -> None:
        super().end()
        self._proxy.close()
        self.server.drop(self.database)
        self.server.execute(f'DROP ROLE "{self.database}"')


class PooledPostgreSQL(PostgreSQL):
    """Behind a pooler: each transaction may run in another session of the server. Nothing tells that a consumer is
    dead but that it does not renew its lease."""

    name = "pgbouncer"
    back_within = 31.0
    settings: ClassVar = PostgreSQL.settings | {"idle_session_timeout": "0"}  # it would end the pooler's own

    def skip_lease(self, crashed: Consumer | RemoteConsumer) -> None:
        assert isinstance(crashed, RemoteConsumer)
        self.server.execute(f"UPDATE postroom.sessions SET lease = 0 WHERE name = '{crashed.name}'", self.database)


SITES = {site.name: site for site in (Memory, SQLite, RabbitMQ, PostgreSQL, PooledPostgreSQL)}


def message(number: int = 0, **headers: str | int | float | bool) -> Message:
    """A small event. ``number`` is its payload."""
    return Message(new_id(), b'{"number": %d}' % number, headers, 1_700_000_000.25 + number)


def messages(count: int) -> list[Message]:
    return [message(number) for number in range(count)]


def ids(events: list[Message] | list[Delivery]) -> list[str]:
    return [event.message.id if isinstance(event, Delivery) else event.id for event in events]


def letters(broker: Broker, queue: str) -> list[Message]:
    """The queue's dead letters, oldest first, which stay."""
    messages: list[Message] = []

    def judge(letter: Message) -> SweepAction:
        messages.append(letter)
        return SweepAction.KEEP

    assert broker.sweep_dead(queue, judge)[SweepAction.KEEP] == len(messages)
    return messages


def new_queue() -> str:
    """A name that no test has used on this machine."""
    return f"q{os.getpid()}.{new_id()[-10:].lower()}"
