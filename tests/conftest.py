"""Fixtures for all tests."""

import fcntl
import gc
import os
import shutil
import signal
import uuid
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from testbed import mariadb, pgbouncer, postgres, rabbit
from testbed.database import Database, DatabaseServer, sqlite_database
from testbed.installed import require, require_program
from tests.core.consumer import simulated
from tests.django_projects import collection
from tests.project import Project

if TYPE_CHECKING:
    from playwright.sync_api import Browser

pytest_plugins = ["tests.tiers", "tests.isolation", "tests.hypothesis_profile"]

SHARED_NODE = pytest.StashKey[rabbit.RabbitNode]()


def pytest_configure(config: pytest.Config) -> None:
    os.environ["PATH"] += f"{os.pathsep}/usr/sbin"  # Debian keeps servers there, but only root's PATH has it
    os.environ["POSTROOM_TEST_ALLOWED_BROKER"] = "*"  # these tests start brokers of their own
    config.pluginmanager.register(collection)
    config.pluginmanager.register(simulated)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Lets one process at a time import a file of tests, so that the others find its bytecode."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Hides the collected tests and their imports from the garbage collector. Each full collection would otherwise
    stop all threads for 0.3 s of processor time, which is longer than some timeouts in tests."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds the crashes of the shared RabbitMQ node to the report of a failure."""
    report = yield
    node = item.config.stash.get(SHARED_NODE, None)
    if report.failed and node is not None and item.get_closest_marker("rabbitmq"):
        report.sections.append(("RabbitMQ's errors", node.errors()[-8000:]))
    return report


@pytest.fixture(scope="session", autouse=True)
def default_signal_handlers() -> None:
    """Restores the signals that nohup or a background shell ignores, or child processes would ignore them too."""
    for signal_number, handler in (
        (signal.SIGINT, signal.default_int_handler),
        (signal.SIGHUP, signal.SIG_DFL),
        (signal.SIGQUIT, signal.SIG_DFL),
    ):
        if signal.getsignal(signal_number) is signal.SIG_IGN:
            signal.signal(signal_number, handler)


@pytest.fixture(scope="session")
def rabbit_installed() -> None:
    if rabbit.DEBIAN is not None and not rabbit.installed():
        pytest.fail(f"POSTROOM_TEST_BROKER: {rabbit.DEBIAN} holds no RabbitMQ; testbed/build_broker.sh makes one")
    require("rabbitmq-server", rabbit.installed())


@pytest.fixture(scope="session")
def amqp_tools() -> None:
    require_program("amqp-publish", "amqp-tools")


@pytest.fixture(scope="session")
def prometheus_installed() -> None:
    require_program("prometheus", "prometheus")


@pytest.fixture(scope="session")
def supervisor() -> None:
    """The test needs supervisord."""
    require_program("supervisord", "supervisor")


@pytest.fixture(scope="session")
def chromium_installed() -> None:
    """The test starts Chromium."""
    require_program("chromium-headless-shell", "chromium-headless-shell")


@pytest.fixture(scope="module")
def browser(chromium_installed: None) -> Iterator[Browser]:
    """A headless Chromium. Each new page or context has its own cookies.

    The scope is one module, because Playwright runs an event loop in this thread, which makes ``asyncio.run``
    fail.
    """
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        chromium = playwright.chromium.launch(executable_path=shutil.which("chromium-headless-shell"))
        yield chromium
        chromium.close()


@pytest.fixture
def notified_browser(browser: Browser) -> Iterator[Browser]:
    """A full Chromium, which can show notifications. The headless shell cannot."""
    require_program("chromium", "chromium")
    chromium = browser.browser_type.launch(executable_path=shutil.which("chromium"))
    yield chromium
    chromium.close()


@pytest.fixture(scope="session")
def systemd() -> None:
    """The test needs systemd's tools; systemd itself need not run."""
    require_program("systemd-analyze", "systemd")


@pytest.fixture(scope="session")
def nginx_installed() -> None:
    """The test needs nginx."""
    require_program("nginx", "nginx-light")


@pytest.fixture(scope="session")
def nagios() -> None:
    """The test needs Nagios."""
    require_program("nagios4", "nagios4-core")


@pytest.fixture(scope="session")
def _rabbit_node_of_process(rabbit_installed: None, pytestconfig: pytest.Config) -> Iterator[rabbit.RabbitNode]:
    with rabbit.RabbitNode(management=True) as node:
        pytestconfig.stash[SHARED_NODE] = node
        yield node


@pytest.fixture(scope="module")
def rabbit_node(_rabbit_node_of_process: rabbit.RabbitNode) -> Iterator[rabbit.RabbitNode]:
    """A RabbitMQ node with the management plugin. Each file finds it empty, but the tests of one file share it.

    A test that kills it must start it again. A start takes six seconds of CPU time, so only a test that needs
    other settings should start a node of its own.
    """
    yield _rabbit_node_of_process
    _rabbit_node_of_process.reset()


@pytest.fixture
def quick_statistics(rabbit_node: rabbit.RabbitNode) -> Iterator[None]:
    """The queues that the test declares report to the management API every second, instead of every 20 seconds."""
    previous_interval = rabbit_node.evaluate("element(2, application:get_env(rabbit, quorum_tick_interval))")
    rabbit_node.evaluate("application:set_env(rabbit, quorum_tick_interval, 1000)")
    yield
    rabbit_node.evaluate(f"application:set_env(rabbit, quorum_tick_interval, {previous_interval})")


@pytest.fixture(scope="module")
def rabbit_vhost(rabbit_node: rabbit.RabbitNode) -> str:
    """The URL of a second virtual host on ``rabbit_node``."""
    return rabbit_node.add_vhost(f"tests-{uuid.uuid4().hex}")


@pytest.fixture(scope="session")
def postgres_installed() -> None:
    if postgres.CHOSEN is not None and not postgres.installed():
        pytest.fail(f"POSTROOM_TEST_POSTGRES: {postgres.CHOSEN} has no program postgres")
    require("postgresql", postgres.installed())


@pytest.fixture(scope="session")
def mariadb_installed() -> None:
    require("mariadb-server-core", mariadb.installed())


@pytest.fixture(scope="session")
def pgbouncer_installed() -> None:
    require("pgbouncer", pgbouncer.installed())


@pytest.fixture(scope="session")
def postgres_server(postgres_installed: None) -> Iterator[postgres.Postgres]:
    """A PostgreSQL server for this test process, without fsync. A test that kills it must restart it."""
    with postgres.Postgres() as server:
        yield server


@pytest.fixture(scope="session")
def bouncer(pgbouncer_installed: None, postgres_server: postgres.Postgres) -> Iterator[pgbouncer.PgBouncer]:
    """A PgBouncer in transaction mode, in front of ``postgres_server``."""
    with pgbouncer.PgBouncer(postgres_server) as server:
        yield server


@pytest.fixture(scope="session")
def mariadb_server(mariadb_installed: None) -> Iterator[mariadb.MariaDB]:
    """A MariaDB server for this test process. A test that kills it must restart it."""
    with mariadb.MariaDB() as server:
        yield server


@pytest.fixture(
    params=[
        "sqlite",
        pytest.param("postgres", marks=pytest.mark.postgres),
        pytest.param("mariadb", marks=pytest.mark.mariadb),
    ]
)
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Database]:
    """A new, empty database, on SQLite, PostgreSQL and MariaDB in turn.

        def test_something(database: Database) -> None:
            connection = database.connect()        # DB-API: sqlite3, psycopg, pymysql
            create_engine(database.url)            # SQLAlchemy
            env = {"PROJECT_DATABASES": json.dumps({"default": database.django})}    # tests/django/project

    ``database.kind`` names the current one. To run on some of them only, parametrize the fixture:

        @pytest.mark.parametrize("database", ["sqlite", "postgres"], indirect=True)

    A server's parameter also needs its marker: ``pytest.param("postgres", marks=pytest.mark.postgres)``.
    To share a database between tests, call ``postgres_server.create(name)`` in a fixture with a wider scope.
    """
    if request.param == "sqlite":
        yield sqlite_database(tmp_path / "database.db")
        return
    server: DatabaseServer = request.getfixturevalue(f"{request.param}_server")
    name = f"t{uuid.uuid4().hex}"
    yield server.create(name)
    server.drop(name)


@pytest.fixture(
    params=[
        "sqlite",
        pytest.param("rabbitmq", marks=pytest.mark.rabbitmq),
        pytest.param("postgresql", marks=pytest.mark.postgres),
    ]
)
def project(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Project]:
    """A small application, on each broker that processes can share. No other test uses its queues."""
    if request.param == "sqlite":
        yield Project(tmp_path, f"sqlite:///{tmp_path}/postroom.db")
    elif request.param == "rabbitmq":
        yield Project(tmp_path, request.getfixturevalue("rabbit_node").url)
    else:
        server: postgres.Postgres = request.getfixturevalue("postgres_server")
        name = f"t{uuid.uuid4().hex}"
        server.create(name)
        yield Project(tmp_path, server.address(name))
        server.drop(name)


@pytest.fixture
def local(tmp_path: Path) -> Project:
    """A small application on SQLite, for tests that do not depend on the broker."""
    return Project(tmp_path, f"sqlite:///{tmp_path}/postroom.db")
