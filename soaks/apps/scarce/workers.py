"""The job, whose work ``ROW`` chooses. It has one attempt, so that any failure becomes a dead letter."""

import os
import time

import postroom
from testbed.apps.record import record

ROW = os.environ["ROW"]
JOB_BYTES = 300_000_000

if ROW == "pool":
    import sqlalchemy

    import postroom.sqlalchemy

    engine = sqlalchemy.create_engine(os.environ["DATABASE_URL"])
    postroom.sqlalchemy.bind(engine)

    def work() -> None:
        """It holds a connection for so long that a few rounds of waiting would exceed the pool's timeout."""
        began = time.monotonic()
        with engine.connect() as connection:
            record(str(time.monotonic() - began), "waits")
            connection.execute(sqlalchemy.text("SELECT pg_sleep(2)"))

elif ROW == "memory":

    def work() -> None:
        time.sleep(0.3)  # a download
        image = b"x" * JOB_BYTES
        time.sleep(0.5)
        del image

else:
    from django.db import connection, transaction

    def work() -> None:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("SELECT count(*) FROM visits")
            time.sleep(0.02)
            cursor.execute("INSERT INTO visits VALUES (1)")


@postroom.job("scarce", max_attempts=1)
def scarce() -> None:
    work()
    record("done")
