"""``result_backend = "postroom://"``."""

import sqlite3
from contextlib import closing

import pytest

from testbed.database import Database
from testbed.waiting import TIMEOUT, eventually

from .without_redis import BROKERS, Site


@pytest.mark.slow
@pytest.mark.parametrize("site", BROKERS, indirect=True)
def test_a_client_reads_the_states_and_results_of_tasks(site: Site) -> None:
    site.write("""
        app.conf.result_extended = True

        @app.task(bind=True)
        def slow(self, value):
            self.update_state(state="PROGRESS", meta={"done": 1})
            eventually(lambda: os.path.exists("seen"))
            return value

        @app.task
        def fail():
            raise KeyError("no such customer")
    """)
    site.consume()
    site.client("""
        seen = []
        result = slow.delay(7)
        assert result.get(TIMEOUT, on_message=lambda meta: (seen.append(meta["result"]), first_time("seen"))) == 7
        assert seen == [{"done": 1}, 7]
        again = app.AsyncResult(result.id)
        assert (again.state, again.name, again.args) == ("SUCCESS", "tasks.slow", [7])
        again.forget()
        assert app.AsyncResult(result.id).state == "PENDING"

        failed = fail.delay()
        assert isinstance(failed.get(TIMEOUT, propagate=False), KeyError)
        assert "no such customer" in failed.traceback

        several = group(same.s(number) for number in range(5)).delay()
        several.save()
        assert app.GroupResult.restore(several.id).get(TIMEOUT) == [0, 1, 2, 3, 4]
        assert app.ResultSet([same.delay(1), same.delay(2)]).get(TIMEOUT) == [1, 2]
    """)


def test_only_a_success_is_final_until_it_expires(site: Site) -> None:
    site.write("app.conf.result_expires = 100")
    site.client("""
        state = lambda: app.backend.get_task_meta("a" * 200, cache=False)["status"]
        app.backend.mark_as_failure("a" * 200, KeyError())
        app.backend.mark_as_done("a" * 200, 1)
        app.backend.mark_as_failure("a" * 200, KeyError())
        assert state() == "SUCCESS"
        later = time.time() + 101
        time.time = lambda: later
        assert state() == "PENDING"
        app.backend.mark_as_started("a" * 200)
        assert state() == "STARTED"
    """)


@pytest.mark.medium
def test_workers_delete_expired_results(site: Site) -> None:
    site.write()
    site.client("""
        app.conf.result_expires = 0.001
        app.backend.mark_as_done("old", 1)
    """)
    site.consume()
    site.client("same.apply_async([1], task_id='new').get(TIMEOUT)")
    with closing(sqlite3.connect(site.folder / "postroom.db", timeout=TIMEOUT)) as connection:
        query = "SELECT event FROM results WHERE event LIKE 'celery-%'"
        eventually(lambda: connection.execute(query).fetchall() == [("celery-task-meta-new",)])


def test_get_polls_quickly_at_first_and_times_out(site: Site) -> None:
    site.write()
    site.client("""
        from celery.exceptions import TimeoutError
        result, pauses, now = app.AsyncResult("unknown"), [], time.monotonic()
        result.state
        time.sleep, time.monotonic = pauses.append, lambda: now + sum(pauses)
        try:
            result.get(timeout=20)
        except TimeoutError:
            assert pauses[0] < 0.01 and max(pauses) == 0.5 and round(sum(pauses)) == 20
        else:
            raise AssertionError
    """)


@pytest.mark.rabbitmq
@pytest.mark.parametrize("site", ["rabbitmq"], indirect=True)
class TestOnRabbitMQ:
    @pytest.mark.slow
    def test_a_chord_in_each_database(self, site: Site, database: Database) -> None:
        site.environment["APPLICATION_DATABASE"] = database.url
        site.write()
        site.consume()
        assert site.client("print(chord([same.s(1), same.s(2)], same.s())().get(TIMEOUT))") == "[1, 2]"

    @pytest.mark.medium
    def test_without_a_database_the_error_says_what_to_do(self, site: Site) -> None:
        del site.environment["APPLICATION_DATABASE"]
        site.write()
        with pytest.raises(AssertionError, match="need the application's database"):
            site.client("app.AsyncResult('any').state")
        assert "RabbitMQ cannot keep the results of tasks" in site.command("doctor")
