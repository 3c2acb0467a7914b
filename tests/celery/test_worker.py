"""Celery's options, with a real consumer."""

import re
import subprocess
import sys

import pytest

from tests.celery.shop import Shop
from tests.project import Project


def test_a_failed_task_is_buried_and_calls_its_errback(local: Project) -> None:
    shop = Shop(
        local,
        """
        @app.task
        def fails():
            if not Path("mended").exists():
                raise ValueError("broken")
            return 7

        @app.task(throws=(KeyError,))
        def expects():
            raise KeyError

        @app.task
        def errback(request, error, traceback):
            record("errback", request.id, repr(error))

        @app.task(bind=True, autoretry_for=(OSError,), default_retry_delay=0)
        def retries(self):
            if self.request.retries < 2:
                raise OSError
            return self.request.retries

        @app.task(bind=True, acks_late=True)
        def rejects(self, requeue):
            if not self.request.delivery_info["redelivered"]:
                raise exceptions.Reject("no", requeue)
            return "again"

        @app.task
        def ignores():
            raise exceptions.Ignore

        @app.task
        def exits():
            sys.exit(3)
        """,
    )
    shop.python("""
        fails.apply_async(task_id="fails", link_error=errback.s())
        for task in expects, retries, ignores, exits:
            task.apply_async(task_id=task.__name__)
        rejects.apply_async([True], task_id="requeued")
        rejects.apply_async([False], task_id="rejected")
        note.apply_async(["ran"], task_id="expired", expires=0.001)
        note.apply_async(["ran"], task_id="pickled", serializer="pickle")
        app.send_task("unknown", task_id="unknown")
    """)
    expected = {
        "fails": ("FAILURE", "ValueError"),
        "expects": ("FAILURE", "KeyError"),
        "retries": ("SUCCESS", 2),
        "ignores": ("PENDING", None),
        "exits": ("FAILURE", "WorkerLostError"),
        "requeued": ("SUCCESS", "again"),
        "rejected": ("FAILURE", "Reject"),
        "expired": ("REVOKED", "TaskRevokedError"),
        "pickled": ("FAILURE", "ContentDisallowed"),
        "unknown": ("PENDING", None),
    }
    with shop.worker():
        shop.until(lambda: {name: shop.result(name) for name in expected} == expected)
        shop.until(lambda: shop.dead().keys() == {"fails", "exits", "rejected", "pickled"})
        shop.until(lambda: "no task unknown is registered" in shop.log())
        assert "ValueError: broken" in shop.dead()["fails"]
        assert shop.records() == [["errback", "fails", "ValueError('broken')"]]
        (shop.folder / "mended").touch()
        shop.run("-m", "postroom", "dead", "requeue", f"celery.{shop.queue}", "fails")
        shop.until(lambda: shop.result("fails") == ("SUCCESS", 7))


@pytest.mark.slow
def test_retries_are_not_recorded_as_successes(local: Project) -> None:
    shop = Shop(
        local,
        """
        @app.task(bind=True, autoretry_for=(OSError,), default_retry_delay=0)
        def charge(self):
            if self.request.retries == 0:
                raise self.retry()
            if self.request.retries == 1:
                raise OSError("the bank is down")

        @app.task(autoretry_for=(OSError,), default_retry_delay=3600)
        def ship():
            raise OSError("the carrier is down")
        """,
    )

    def problems() -> str:
        words = [sys.executable, "-m", "postroom", "check", "worker"]
        return subprocess.run(words, cwd=shop.folder, env=shop.environment, capture_output=True, text=True).stdout

    shop.python('charge.apply_async(task_id="order-4711")')
    with shop.worker():
        shop.until(lambda: shop.result("order-4711") == ("SUCCESS", None))
        shop.python("for _ in range(10): ship.delay()")
        shop.until(lambda: "Most frequent error: OSError: the carrier is down" in problems())
    story = shop.run("-m", "postroom", "job", "order-4711")
    attempts = re.findall(r"^(attempt .*?): (\w+)", story, re.MULTILINE)
    assert attempts == [("attempt 1", "retried"), ("attempt 1, run 2", "failed"), ("attempt 1, run 3", "succeeded")]
    assert "OSError: the bank is down" in story
    assert not shop.dead()


@pytest.mark.slow
def test_time_limits_that_only_the_worker_knows(local: Project) -> None:
    shop = Shop(
        local,
        """
        @app.task(soft_time_limit=0.3)
        def soft():
            try:
                time.sleep(600)
            except exceptions.SoftTimeLimitExceeded:
                return "caught"

        @app.task(soft_time_limit=0.3)
        async def soft_async():
            try:
                await asyncio.sleep(600)
            except exceptions.SoftTimeLimitExceeded:
                await asyncio.sleep(0)
                return "caught"

        @app.task(soft_time_limit=0.3)
        async def soft_thread():
            def work():
                try:
                    while True:
                        time.sleep(0.01)
                finally:
                    record("thread ended")

            await asyncio.to_thread(work)

        @app.task(time_limit=0.3, acks_late=True)
        def deaf():
            record("deaf")
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            time.sleep(600)

        @app.task(time_limit=600)
        def stubborn():
            while True:
                try:
                    time.sleep(600)
                except exceptions.SoftTimeLimitExceeded:
                    record("warned")
        """,
    )
    shop.python("""
        for name in "soft", "soft_async", "soft_thread", "deaf":
            app.send_task(f"tasks.{name}", task_id=name)
        stubborn.apply_async(task_id="stubborn", soft_time_limit=0.2, time_limit=2)
    """)
    with shop.worker():
        shop.until(lambda: shop.dead().keys() == {"deaf", "stubborn", "soft_thread"})
    assert shop.result("soft") == shop.result("soft_async") == ("SUCCESS", "caught")
    assert shop.result("deaf") == shop.result("stubborn") == ("FAILURE", "TimeLimitExceeded")
    assert sorted(shop.records()) == [["deaf"], ["thread ended"], ["warned"]]
    assert shop.result("soft_thread") == ("FAILURE", "SoftTimeLimitExceeded")


@pytest.mark.slow
def test_async_tasks_share_one_event_loop(local: Project) -> None:
    shop = Shop(
        local,
        """
        @app.task
        async def double(number):
            await asyncio.sleep(0)
            return 2 * number

        @app.task(bind=True, autoretry_for=(OSError,), default_retry_delay=0)
        async def patient(self):
            record("loop", id(asyncio.get_running_loop()))
            await asyncio.sleep(0)
            if self.request.retries == 0:
                raise self.retry()
            if self.request.retries == 1:
                raise OSError
            return [self.request.id, await double(self.request.retries)]
        """,
    )
    shop.python('(double.s(1) | note.s()).delay(); patient.apply_async(task_id="it")')
    with shop.worker():
        shop.until(lambda: shop.result("it") == ("SUCCESS", ["it", 4]) and [2] in shop.records())
    assert len({loop for (loop,) in shop.records("loop")}) == 1


@pytest.mark.slow
def test_a_terminated_task_is_revoked(local: Project) -> None:
    shop = Shop(
        local,
        """
        @app.task
        def sleeps():
            record("started")
            time.sleep(600)

        @signals.task_revoked.connect
        def revoked(request, terminated, **_):
            record("revoked", request.id, terminated)
        """,
    )
    shop.python('sleeps.apply_async(task_id="it")')
    with shop.worker():
        shop.until(shop.records)
        shop.python('app.control.revoke("it", terminate=True)')
        shop.until(lambda: shop.records("revoked") == [["it", True]])
    assert (shop.result("it")[0], shop.dead()) == ("REVOKED", {})


@pytest.mark.slow
def test_a_rate_limit_holds_up_no_other_task(local: Project) -> None:
    shop = Shop(
        local,
        """
        @app.task(rate_limit="1/h")
        def limited():
            record("limited")
        """,
    )
    shop.python("[limited.delay() for _ in range(5)]; note.delay('other')")
    with shop.worker("--all", "-c", "2"):
        shop.until(lambda: shop.records("other") and shop.records("limited"))
    assert len(shop.records("limited")) == 1
    assert local.broker_figures(f"celery.{shop.queue}").delayed == 4


@pytest.mark.slow
@pytest.mark.parametrize(
    "integrations",
    [
        "auto_enabling_integrations=False, integrations=[CeleryIntegration()]",
        "auto_enabling_integrations=True",
        "auto_enabling_integrations=False",
        "default_integrations=False",
        "default_integrations=False, integrations=[CeleryIntegration()]",
        "default_integrations=False, integrations=[LoggingIntegration(event_level=logging.ERROR)]",
    ],
    ids=["default and celery", "all", "default", "none", "celery", "logging"],
)
def test_sentry_reports_a_failure_once(local: Project, integrations: str) -> None:
    """An integration may have reported the exception, or the copy that Celery logs if it cannot be pickled."""
    shop = Shop(
        local,
        f"""
        import logging
        import sentry_sdk
        from sentry_sdk.integrations.celery import CeleryIntegration
        from sentry_sdk.integrations.logging import LoggingIntegration

        class Recorder(sentry_sdk.transport.Transport):
            def capture_envelope(self, envelope):
                if event := envelope.get_event():
                    error = event["exception"]["values"][-1]
                    record("sentry", error["type"], error["stacktrace"]["frames"][-1]["function"])

        sentry_sdk.init("http://key@127.0.0.1/1", transport=Recorder, {integrations})

        @app.task
        def fails():
            try:
                raise KeyError
            except KeyError:
                sentry_sdk.capture_exception()
            raise ValueError

        @app.task
        def unpicklable():
            raise ValueError(lambda: None)
        """,
    )
    shop.python("fails.delay(); unpicklable.delay()")
    with shop.worker():
        shop.until(lambda: len(shop.dead()) == 2)
    reports = shop.records("sentry")
    assert sorted(kind for kind, function in reports if function == "fails") == ["KeyError", "ValueError"]
    assert [function for _, function in reports if function != "fails"] == ["unpicklable"]
