"""``create_tables``."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy import NullPool, create_engine, event, inspect

from postroom.base.databases.tables import TABLES
from postroom.brokers.connect import connect
from postroom.errors import PostroomError
from postroom.sqlalchemy import create_tables
from testbed.database import Database
from testbed.waiting import eventually


def test_processes_that_start_together_create_the_tables(database: Database) -> None:
    engine = create_engine(database.url, poolclass=NullPool)
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(create_tables, [engine] * 4))
    with engine.begin() as connection:
        connection.exec_driver_sql("DROP TABLE postroom_inbox")
        create_tables(connection)
    assert set(inspect(engine).get_table_names()) == set(TABLES)


@pytest.mark.postgres
def test_a_process_that_has_waited_for_another_creates_nothing(postgres_server) -> None:
    """Even a redundant CREATE INDEX waits for the table's writers, and blocks new ones meanwhile."""
    url, statements = postgres_server.create("waited").url, []
    first, second = create_engine(url, poolclass=NullPool), create_engine(url, poolclass=NullPool)
    event.listen(second, "before_cursor_execute", lambda connection, cursor, text, *_: statements.append(text))
    with ThreadPoolExecutor(1) as thread, first.begin() as connection:
        create_tables(connection)
        waiting = thread.submit(create_tables, second)
        eventually(lambda: any("advisory" in each for each in statements), "the second process waits")
    waiting.result()
    postgres_server.drop("waited")
    assert [each for each in statements if "CREATE" in each] == []


def test_the_file_of_the_broker_is_refused(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/shop.db"
    with closing(connect(url)) as broker:
        broker.declare("jobs", keys=False)
    with pytest.raises(PostroomError, match="a file of its own"):
        create_tables(create_engine(url, poolclass=NullPool))
