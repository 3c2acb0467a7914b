"""What a job sets in its database session does not reach the next job."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.orm import sessionmaker

from postroom import job
from postroom.sqlalchemy import bind
from testbed.database import Database
from tests.sqlalchemy.shop import Shop, on_postgres, open_shop

STATE = "SELECT current_setting('app.tenant', true), current_setting('app.region'), pg_backend_pid()"


@pytest.fixture
def shop(database: Database, tmp_path: Path) -> Iterator[Shop]:
    with open_shop(database, tmp_path) as its:
        yield its


@pytest.mark.medium
@on_postgres
def test_what_a_job_sets_lasts_until_it_ends(shop: Shop, postroom: Any) -> None:
    engine = create_engine(shop.engine.url, pool_size=1, max_overflow=0)
    sessions = sessionmaker(engine)
    bind(sessions)
    states = []

    @event.listens_for(engine, "connect")
    def set_up(connection: Any, _: object) -> None:
        connection.execute("SET app.region = 'eu'")
        connection.commit()

    @job
    def run(statement: str) -> None:
        with sessions() as session:
            session.execute(text(statement))
            session.commit()
            states.append(session.execute(text(STATE)).one())

    for statement in ("SET app.tenant = 'acme'", "SELECT 1", "SET LOCAL work_mem = '1MB'", "SELECT 1"):
        run.enqueue(statement)
        postroom.drain()
    engine.dispose()
    assert [state[:2] for state in states] == [("acme", "eu"), (None, "eu"), (None, "eu"), (None, "eu")]
    assert len({state[2] for state in states[1:]}) == 1
