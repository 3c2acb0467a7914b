"""Fixtures for all tests."""

import fcntl
import gc
import os
import re
import shutil
import signal
import uuid
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from testbed import mariadb, pgbouncer, postgres, rabbit
from testbed.database import Database, DatabaseServer, sqlite_database
from tests.core.consumer import simulated
from tests.django_projects import collection
from tests.project import Project

if TYPE_CHECKING:
    from playwright.sync_api import Browser

pytest_plugins = ["tests.quick"]

SHARED_NODE = pytest.StashKey[rabbit.RabbitNode]()


def pytest_configure(config: pytest.Config) -> None:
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


def pytest_itemcollected(item: pytest.Item) -> None:
    """Marks the tests that drive a browser, which are the only ones that ``.ci/run`` may run a second time."""
    if "chromium_installed" in getattr(item, "fixturenames", ()):
        item.add_marker("browser")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Two of the test processes get the tests that need RabbitMQ, as each node costs five seconds of a processor.

    xdist gives each process an equal part of the list. One that has nothing left takes over the end of another's.
    """
    processes = getattr(config, "workerinput", {}).get("workercount", 1)
    on_rabbitmq = [item for item in items if item.get_closest_marker("rabbitmq")]
    half, part = len(on_rabbitmq) // 2, len(items) // processes
    if processes > 2 and half < part:
        others = [item for item in items if not item.get_closest_marker("rabbitmq")]
        first = part - half
        items[:] = on_rabbitmq[:half] + others[:first] + on_rabbitmq[half:] + others[first:]


def pytest_collection_finish() -> None:
    """Hides the collected tests and their imports from the garbage collector. Each full collection would otherwise
    stop all threads for 0.3 s of processor time, which is longer than some timeouts in tests."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Keeps a failure from ending the run, and adds the crashes of the shared RabbitMQ node to its report.

    pytest parses source code for the report. Python 3.11 raises SystemError if a finalizer, such as that of a failed
    asyncio task, formats a traceback meanwhile (CPython issue 106905). So no garbage is collected during that time.
    """
    collecting = gc.isenabled()
    gc.disable()
    try:
        report = yield
    finally:
        if collecting:
            gc.enable()
    node = item.config.stash.get(SHARED_NODE, None)
    if report.failed and node is not None and item.get_closest_marker("rabbitmq"):
        report.sections.append(("RabbitMQ's errors", _errors_of(node, item)))
    return report


def _errors_of(node: rabbit.RabbitNode, item: pytest.Item) -> str:
    """Returns the end of the node's log. If the node is broken, it returns the line that ``.ci/run`` looks for, and
    the first crash of the node's storage or of a dead-letter worker, which is the likely cause."""
    errors = node.errors()
    if not node.is_broken():
        return errors[-8000:]
    crash = re.search("initial call: (ra_log|rabbit_fifo_dlx)", errors)
    first = crash.start() if crash else 0
    return f"RABBITMQ IS BROKEN: {item.nodeid}\n{errors[first : first + 4000]}\n…\n{errors[-4000:]}"


@pytest.fixture(scope="session", autouse=True)
def signals_as_at_a_terminal() -> None:
    """What tests start hears these signals, which are ignored in the background of a script and under nohup, and by
    all children."""
    for its, handler in (
        (signal.SIGINT, signal.default_int_handler),
        (signal.SIGHUP, signal.SIG_DFL),
        (signal.SIGQUIT, signal.SIG_DFL),
    ):
        if signal.getsignal(its) is signal.SIG_IGN:
            signal.signal(its, handler)


@pytest.fixture(scope="session")
def rabbit_installed() -> None:
    """The test needs a RabbitMQ server: skipped where there is none, failed where one is promised."""
    if not rabbit.installed():
        if rabbit.DEBIAN is not None:
            pytest.fail(f"POSTROOM_TEST_BROKER: {rabbit.DEBIAN} holds no RabbitMQ; testbed/build_broker.sh makes one")
        if os.environ.get("CI") == "true":
            pytest.fail("rabbitmq-server is not installed: apt-get install rabbitmq-server")
        pytest.skip("RABBITMQ IS NOT TESTED: rabbitmq-server is not installed (apt-get install rabbitmq-server)")


@pytest.fixture(scope="session")
def amqp_tools() -> None:
    """The test needs Debian's amqp-tools: skipped where they are missing, failed under CI."""
    if shutil.which("amqp-publish") is None:
        if os.environ.get("CI") == "true":
            pytest.fail("amqp-tools is not installed: apt-get install amqp-tools")
        pytest.skip("AMQP-TOOLS ARE NOT TESTED: not installed (apt-get install amqp-tools)")


def _needs(program: str, package: str) -> None:
    """Skips a test where the program of this Debian package is missing; fails it under CI, where it can be had."""
    if shutil.which(program) is None:
        if os.environ.get("CI") == "true" and shutil.which("apt-get") is not None:
            pytest.fail(f"{program} is not installed: apt-get install {package}")
        pytest.skip(f"{package.upper()} IS NOT TESTED: {program} is not installed (apt-get install {package})")


@pytest.fixture(scope="session")
def supervisor() -> None:
    """The test needs supervisord."""
    _needs("supervisord", "supervisor")


@pytest.fixture(scope="session")
def chromium_installed() -> None:
    """The test starts Chromium."""
    _needs("chromium-headless-shell", "chromium-headless-shell")


@pytest.fixture(scope="module")
def browser(chromium_installed: None) -> "Iterator[Browser]":
    """A headless Chromium. Each page or context of it is a browser of its own, with its own cookies.

    For one module only: while it is there, playwright runs an event loop in this thread, and ``asyncio.run`` fails.
    """
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        chromium = playwright.chromium.launch(executable_path=shutil.which("chromium-headless-shell"))
        yield chromium
        chromium.close()


@pytest.fixture
def notified_browser(browser: "Browser") -> "Iterator[Browser]":
    """One that shows notifications, which the headless shell refuses."""
    _needs("chromium", "chromium")
    chromium = browser.browser_type.launch(executable_path=shutil.which("chromium"))
    yield chromium
    chromium.close()


@pytest.fixture(scope="session")
def systemd() -> None:
    """The test needs systemd's tools; systemd itself need not run."""
    _needs("systemd-analyze", "systemd")


@pytest.fixture(scope="session")
def nginx_installed() -> None:
    """The test needs nginx."""
    _needs("nginx", "nginx-light")


@pytest.fixture(scope="session")
def nagios() -> None:
    """The test needs Nagios."""
    _needs("nagios4", "nagios4-core")


@pytest.fixture(scope="session")
def rabbit_node(rabbit_installed: None, pytestconfig: pytest.Config) -> Iterator[rabbit.RabbitNode]:
    """A RabbitMQ node of this test process's own, with the management plugin. Give each test a queue name of its own.

    Whoever kills it starts it again. A start takes six seconds of a processor: a node of its own is for a test that
    needs other settings.
    """
    with rabbit.RabbitNode(management=True) as node:
        pytestconfig.stash[SHARED_NODE] = node
        yield node


@pytest.fixture(scope="module")
def rabbit_vhost(rabbit_node: rabbit.RabbitNode) -> Iterator[str]:
    """The URL of a virtual host for the tests of one file. Their queues have fixed names, in which a delayed event of
    another file would come due."""
    name = f"tests-{uuid.uuid4().hex}"
    yield rabbit_node.add_vhost(name)
    rabbit_node.delete_vhost(name)


@pytest.fixture(scope="session")
def postgres_installed() -> None:
    """The test needs PostgreSQL: skipped where it is not installed, failed where it is promised."""
    if not postgres.installed():
        if postgres.CHOSEN is not None:
            pytest.fail(f"POSTROOM_TEST_POSTGRES: {postgres.CHOSEN} has no program postgres")
        if os.environ.get("CI") == "true":
            pytest.fail("PostgreSQL is not installed: apt-get install postgresql")
        pytest.skip("POSTGRESQL IS NOT TESTED: it is not installed (apt-get install postgresql)")


@pytest.fixture(scope="session")
def mariadb_installed() -> None:
    """The test needs MariaDB: the same."""
    if not mariadb.installed():
        packages = "mariadb-server-core mariadb-client-core"
        if os.environ.get("CI") == "true" and shutil.which("apt-get") is not None:
            pytest.fail(f"MariaDB is not installed: apt-get install {packages}")
        pytest.skip(f"MARIADB IS NOT TESTED: it is not installed (apt-get install {packages})")


@pytest.fixture(scope="session")
def postgres_server(postgres_installed: None) -> Iterator[postgres.Postgres]:
    """A PostgreSQL server of this test process's own, without fsync. ``create`` makes a database. Whoever kills it
    starts it again."""
    with postgres.Postgres() as server:
        yield server


@pytest.fixture(scope="session")
def bouncer(postgres_server: postgres.Postgres) -> Iterator[pgbouncer.PgBouncer]:
    """A PgBouncer of this test process's own in front of ``postgres_server``, in transaction mode."""
    if not pgbouncer.installed():
        if os.environ.get("CI") == "true" and shutil.which("apt-get") is not None:
            pytest.fail("PgBouncer is not installed: apt-get install pgbouncer")
        pytest.skip("PGBOUNCER IS NOT TESTED: it is not installed (apt-get install pgbouncer)")
    with pgbouncer.PgBouncer(postgres_server) as server:
        yield server


@pytest.fixture(scope="session")
def mariadb_server(mariadb_installed: None) -> Iterator[mariadb.MariaDB]:
    """The same of MariaDB."""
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
    """An empty database of the test's own, on SQLite, PostgreSQL and MariaDB in turn.

        def test_something(database: Database) -> None:
            connection = database.connect()        # DB-API: sqlite3, psycopg, pymysql
            create_engine(database.url)            # SQLAlchemy
            env = {"PROJECT_DATABASES": json.dumps({"default": database.django})}    # tests/django/project

    ``database.kind`` says which. Only some of them:

        @pytest.mark.parametrize("database", ["sqlite", "postgres"], indirect=True)

    which needs the marker of the server too: ``pytest.param("postgres", marks=pytest.mark.postgres)``. What must be
    shared by a class is made by ``postgres_server.create(name)``, in a fixture of its own.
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
        server.create(name := f"t{uuid.uuid4().hex}")
        yield Project(tmp_path, server.address(name))
        server.drop(name)


@pytest.fixture
def local(tmp_path: Path) -> Project:
    """The same on SQLite only, for tests that do not depend on the broker."""
    return Project(tmp_path, f"sqlite:///{tmp_path}/postroom.db")


@pytest.fixture
def own_registry() -> Iterator[None]:
    """Keeps the queues, workers and settings of a test away from other tests."""
    from postroom.core.runtime import runtime

    previous = runtime.swap(runtime.current().copy())
    yield
    runtime.swap(previous)
