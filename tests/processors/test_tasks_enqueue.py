"""A task's event and its result are stored together or not at all, with the project's PostgreSQL as the broker.

Each script first enqueues one task, because the first enqueue of a process also checks the connection.
"""

from textwrap import dedent

import pytest
from msgspec.structs import replace

from tests.processors.task_site import Site, on_postgres

pytestmark = [pytest.mark.slow, on_postgres]

START = """
from contextlib import nullcontext
import pytest
from django.db import IntegrityError, OperationalError, ProgrammingError

def execute(statement, connection=connection):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchall() if cursor.description else None

wait.enqueue("first")
"""


@pytest.fixture(params=["default", "server_side_binding", "pgbouncer"])
def any_site(request, tmp_path, database):
    settings = dict(database.django)
    if request.param == "server_side_binding":
        settings["OPTIONS"] = {"server_side_binding": True}
    if request.param == "pgbouncer":
        settings["PORT"] = str(request.getfixturevalue("bouncer").port)
    return Site(tmp_path, replace(database, django=settings))


@pytest.fixture
def site(tmp_path, database):
    return Site(tmp_path, database)


def stored_by(site, code, setup=""):
    """Runs the code, checks that each result has its event, and returns the arguments of the results."""
    site.migrate_and_run(dedent(setup) + START + dedent(code))
    events = "SELECT id FROM postroom.events UNION ALL SELECT id FROM postroom.delayed"
    assert sorted(site.column(events)) == sorted(site.column("SELECT id FROM postroom_task_result"))
    first, *others = site.column("SELECT data::json -> 'args' ->> 0 FROM postroom_task_result ORDER BY enqueued_at")
    assert first == "first"
    return others


@pytest.mark.parametrize(
    ("table", "column"), [("postroom_task_result", "data"), ("postroom.events", "encode(body, 'escape')")]
)
def test_a_database_error_leaves_the_transaction_usable_and_neither_row(any_site, table, column):
    code = f"""
    execute("ALTER TABLE {table} ADD CHECK (strpos({column}, 'refused') = 0)")
    for around in (transaction.atomic, nullcontext):
        with around():
            wait.enqueue("before")
            with pytest.raises(IntegrityError):
                wait.enqueue("refused")
            assert execute("SELECT 1") == [(1,)]
            wait.enqueue("after")
    """
    assert stored_by(any_site, code) == ["before", "after"] * 2


def test_middleware_that_raises_after_its_yield_undoes_the_task(site):
    code = """
    from postroom import around_publish

    @around_publish
    def refuse(queue, messages):
        yield
        if b"refused" in messages[0].body:
            raise ZeroDivisionError

    for around in (transaction.atomic, nullcontext):
        with around():
            with pytest.raises(ZeroDivisionError):
                wait.enqueue("refused")
            wait.enqueue("after")
    """
    assert stored_by(site, code) == ["after"] * 2


def test_a_rollback_undoes_the_task_and_its_callback(any_site):
    code = """
    with transaction.atomic():
        wait.enqueue("kept")
        with transaction.atomic():
            wait.enqueue("in a savepoint")
            transaction.set_rollback(True)
        assert len(connection.run_on_commit) == 1
    with transaction.atomic():
        wait.enqueue("in a transaction")
        transaction.set_rollback(True)
    transaction.set_autocommit(False)
    wait.enqueue("without autocommit")
    transaction.rollback()
    """
    assert stored_by(any_site, code) == ["kept"]


def test_the_stored_result_equals_the_returned_one(any_site):
    code = r"""
    from datetime import timedelta
    from django.utils import timezone

    for around in (transaction.atomic, nullcontext):
        for task in (wait, wait.using(priority=5, run_after=timezone.now() + timedelta(hours=1))):
            with around():
                result = task.enqueue("%s'; é", reads=[None, "\\"])
                assert wait.get_result(result.id) == result
    """
    assert stored_by(any_site, code) == ["%s'; é"] * 4
    assert any_site.column("SELECT count(*) FROM postroom.delayed") == [2]


def test_a_missing_table_leaves_the_transaction_usable(site):
    code = """
    for schema, table in [("public", "postroom_task_result"), ("postroom", "events")]:
        with transaction.atomic():
            execute(f"ALTER TABLE {schema}.{table} RENAME TO missing")
            with pytest.raises(ProgrammingError):
                wait.enqueue("refused")
            execute(f"ALTER TABLE {schema}.missing RENAME TO {table}")
            wait.enqueue("after")
    """
    assert stored_by(site, code) == ["after"] * 2


def test_tasks_reach_another_broker_through_the_outbox(site):
    with (site.folder / "shop_settings.py").open("a") as settings:
        settings.write(f"POSTROOM['BROKER'] = 'sqlite:///{site.folder}/queues.db'")
    code = """
    for around in (transaction.atomic, nullcontext):
        with around():
            execute("ALTER TABLE postroom_task_result RENAME TO missing")
            with pytest.raises(ProgrammingError):
                wait.enqueue("refused")
            execute("ALTER TABLE missing RENAME TO postroom_task_result")
            wait.enqueue("after")
    deadline = time.monotonic() + 30
    while execute("SELECT id FROM postroom_outbox"):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    """
    site.migrate_and_run(START + dedent(code))
    assert sorted(result["return_value"]["text"] for result in site.work()) == ["after", "after", "first"]


def test_an_enqueue_works_again_after_a_lost_connection(site):
    code = """
    for around in (nullcontext, transaction.atomic):
        ((pid,),) = execute("SELECT pg_backend_pid()")
        with pytest.raises(OperationalError), around():
            execute(f"SELECT pg_terminate_backend({pid}, 5000)", connection.copy())
            wait.enqueue("lost")
        wait.enqueue("after")
    """
    assert stored_by(site, code) == ["after"] * 2


def test_a_lost_transaction_raises_although_the_error_of_its_enqueue_was_caught(site):
    code = """
    ((pid,),) = execute("SELECT pg_backend_pid()")
    with pytest.raises(OperationalError), transaction.atomic():
        wait.enqueue("lost")
        execute(f"SELECT pg_terminate_backend({pid}, 5000)", connection.copy())
        try:
            wait.enqueue("refused")
        except OperationalError:
            pass
    wait.enqueue("after")
    """
    assert stored_by(site, code) == ["after"]


def test_an_enqueue_works_in_a_pipeline(site):
    code = """
    with transaction.atomic(), connection.connection.pipeline():
        wait.enqueue("in a pipeline")
    """
    assert stored_by(site, code) == ["in a pipeline"]


def test_a_test_counts_the_one_query_of_production(site):
    code = """
    from django.test import TransactionTestCase

    for around in (transaction.atomic, nullcontext):
        with around(), TransactionTestCase().assertNumQueries(1):
            wait.enqueue("counted")
    """
    assert stored_by(site, code) == ["counted"] * 2


@pytest.mark.parametrize(("style", "zone"), [("SQL, DMY", "Asia/Kolkata"), ("German, YMD", "America/St_Johns")])
def test_the_broker_is_recognised_with_any_date_style_and_time_zone(site, style, zone):
    # These defaults apply only to the broker's connection, which is opened later.
    setup = f"""
    for setting in ("DateStyle = 'Postgres, MDY'", "TimeZone = 'Pacific/Chatham'"):
        connection.cursor().execute(f'ALTER DATABASE "{site.database.django["NAME"]}" SET {{setting}}')
    """
    code = f"""
    execute("SET DateStyle = '{style}'; SET TIME ZONE '{zone}'")
    with transaction.atomic():
        wait.enqueue("in another zone")
        assert execute("SELECT count(*) FROM postroom.events") == [(2,)]
    """
    assert stored_by(site, code, setup) == ["in another zone"]
