"""An engine that a lifespan creates works, or the message says what to write instead."""

import sqlite3
from contextlib import closing

import pytest

from postroom.extend import OutboxDatabase
from testbed.waiting import TIMEOUT
from tests.core.consumer.conftest import stage
from tests.core.consumer.stage import Stage

__all__ = ["stage"]

APP = "tests.apps.engine_in_lifespan"


@pytest.mark.slow
def test_once_works_and_the_worker_relays_its_outbox(stage: Stage) -> None:
    assert stage.fork("-m", "postroom", "publish", "points", '{"n": 7}', "--app", APP).wait(TIMEOUT) == 0
    stage.consumer("--all", app=APP)
    stage.until(lambda: stage.ns() == [7])
    connection = sqlite3.connect(stage.folder / "shop.db", timeout=TIMEOUT)
    with closing(OutboxDatabase.open("shop", lambda: connection)) as database:
        stage.until(database.relays)


@pytest.mark.slow
@pytest.mark.parametrize("binds_at_import", ["", "yes"])
def test_such_an_engine_cannot_name_the_broker(stage: Stage, binds_at_import: str) -> None:
    command = ("-m", "postroom", "process_queue", "--all", "--app", APP)
    assert stage.fork(*command, POSTROOM_BROKER="database", BINDS_AT_IMPORT=binds_at_import).wait(TIMEOUT) != 0
    assert "if a lifespan creates the engine, name the broker by its URL" in stage.log()
