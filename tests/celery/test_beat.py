"""``beat_schedule`` without ``celery beat``, and beside it."""

import json

import pytest

from testbed.waiting import TIMEOUT, eventually

from .without_redis import BROKERS, Site

TICKS = """
    @app.task(bind=True)
    def tick(self, word):
        request = self.request
        sender = "postroom" if request.get("postroom_beat_entry") else "beat"
        note(f"{word} {sender} {request.id} {request.delivery_info['routing_key']} {bool(request.expires)}")
"""


@pytest.mark.slow
@pytest.mark.parametrize("site", BROKERS, indirect=True)
def test_entries_run_once_with_their_options(site: Site) -> None:
    site.write(f"""{TICKS}
    app.conf.beat_schedule = {{"an entry": {{"task": "tasks.tick", "schedule": 0.3, "args": ["entry"]}}}}

    @app.on_after_finalize.connect
    def add(sender, **_):
        sender.add_periodic_task(0.3, tick.s("added"), queue="reports", expires=600)
    """)
    site.consume("-Q", "celery", "-c", "1")
    site.consume("-Q", "reports", "-c", "1")
    eventually(lambda: all(sum(line.startswith(word) for line in site.notes()) > 3 for word in ("entry", "added")))
    site.stop()
    runs = [line.split() for line in site.notes()]
    assert len({id for _, _, id, _, _ in runs}) == len(runs)  # an id stands for an entry and a time
    options = {(word, *rest) for word, _, _, *rest in runs}
    assert options == {
        ("entry", "celery", "False"),
        ("added", "reports", "True"),
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "settings", "slots"),
    [
        ("worker -c 1", "", 1),
        ("worker", "worker_concurrency=2, worker_max_tasks_per_child=1", 2),
        ("worker", "worker_pool='solo'", 1),
        ("worker --processes 1 --threads 2", "", 2),
        ("process_queue --all", "worker_pool='gevent', worker_concurrency=2", 2),
        ("process_queue -Q celery -c 2", "worker_pool='threads'", 2),
        ("process_queue --all --processes 2", "", 2),
    ],
)
@pytest.mark.parametrize("can_fork", [True, False])
def test_entries_are_sent_while_tasks_fill_the_pool(
    site: Site, command: str, settings: str, slots: int, can_fork: bool
) -> None:
    site.write(f"""
        import threading
        if not {can_fork}:
            threading.Thread(target=threading.Event().wait, daemon=True).start()
        app.conf.update({settings})
        app.conf.beat_schedule = {{"often": {{"task": "tasks.same", "schedule": 0.3, "args": [1]}}}}

        @app.task
        def hold():
            note("holding")
            eventually(lambda: os.path.exists("released"), 3 * TIMEOUT)

        @signals.after_task_publish.connect(sender="tasks.same")
        def sent(**_):
            note("sent")

        @signals.worker_init.connect
        @signals.worker_ready.connect
        @signals.worker_process_init.connect
        def started(signal, **_):
            note(signal.name)
    """)
    site.client(f"for _ in range({slots}): hold.delay()")
    site.start("postroom", *command.split())
    try:
        eventually(lambda: site.notes().count("holding") == slots and "worker_ready" in site.notes())
        sent_before = site.notes().count("sent")
        eventually(lambda: site.notes().count("sent") >= sent_before + 3)
        notes = site.notes()
    finally:
        (site.folder / "released").touch()
    assert notes.count("worker_init") == notes.count("worker_ready") == 1
    if "max_tasks" not in settings:
        is_prefork = "worker_pool" not in settings and "--threads" not in command
        assert notes.count("worker_process_init") == (slots if is_prefork else 1)


def test_a_crontab_has_celerys_meaning(site: Site) -> None:
    site.write("""
        from celery.schedules import crontab
        app.conf.timezone = "Asia/Kolkata"
        friday_13 = crontab(minute=0, hour=1, day_of_month=13, day_of_week="fri")
        app.conf.beat_schedule = {"unlucky": {"task": "tasks.same", "schedule": friday_13}}
    """)
    output = site.client("""
        import json
        from datetime import UTC, datetime
        from postroom.core.queues import registry
        from postroom.core.runtime.runtime import current
        current().extensions.load_integrations()
        schedule = registry.find_assignment("celery-beat.unlucky").schedule
        first = schedule.after(datetime(2027, 1, 1, tzinfo=UTC))
        print(json.dumps([str(first), str(schedule.after(first))]))
    """)
    assert json.loads(output) == ["2027-08-12 19:30:00+00:00", "2028-10-12 19:30:00+00:00"]


@pytest.mark.slow
def test_a_beat_that_still_runs_adds_only_what_postroom_cannot_run(site: Site) -> None:
    site.write(f"""{TICKS}
    from celery.schedules import schedule

    class Custom(schedule):
        pass

    app.conf.beat_schedule = {{
        "plain": {{"task": "tasks.tick", "schedule": 0.3, "args": ("plain",)}},
        "custom": {{"task": "tasks.tick", "schedule": Custom(0.3), "args": ("custom",)}},
    }}
    """)
    site.consume()
    site.start("celery", "-A", "tasks", "beat")
    eventually(lambda: all(sum(line.startswith(word) for line in site.notes()) > 3 for word in ("plain", "custom")))
    log = site.stop()
    assert "Postroom does not run its entry 'custom'" in site.command("doctor")
    assert {tuple(line.split()[:2]) for line in site.notes()} == {("plain", "postroom"), ("custom", "beat")}
    assert "Postroom does not run its entry 'custom'" in log
    assert "Postroom runs the entry 'plain' of beat_schedule itself" in log


@pytest.mark.medium
def test_an_entry_that_nobody_can_run_is_a_problem(site: Site) -> None:
    site.write(f"""{TICKS}
    app.conf.beat_schedule = {{"nightly": {{"task": "tasks.tick", "schedule": "every night"}}}}
    """)
    site.client("tick.delay('first')")  # creates the broker's file, without which doctor checks less
    assert "schedule celery-beat.nightly: The schedule ('every night') cannot enqueue its jobs" in site.command(
        "doctor"
    )


@pytest.mark.medium
def test_doctor_says_that_beat_must_stay_for_a_scheduler_that_stores_its_own_entries(site: Site) -> None:
    site.write(f"""{TICKS}
    app.conf.beat_scheduler = "celery.beat:Scheduler"
    """)
    site.client("tick.delay('first')")  # creates the broker's file, without which doctor checks less
    assert "keep beat running" in site.command("doctor")


@pytest.mark.slow
def test_all_entries_are_left_to_a_scheduler_of_the_projects_own(site: Site) -> None:
    site.write(f"""{TICKS}
    app.conf.beat_scheduler = "celery.beat:Scheduler"
    app.conf.beat_schedule = {{"plain": {{"task": "tasks.tick", "schedule": 0.3, "args": ("plain",)}}}}
    """)
    site.consume()
    site.start("celery", "-A", "tasks", "beat")
    eventually(lambda: len(site.notes()) > 3)
    assert "Postroom leaves all of its entries to `celery beat`" in site.stop()
    assert {line.split()[1] for line in site.notes()} == {"beat"}


@pytest.mark.medium
@pytest.mark.parametrize(
    ("settings", "cleans"),
    [
        ("result_expires=86400", True),
        ("beat_schedule=HOURLY", True),
        ("beat_schedule=HOURLY, result_expires=None", False),
        ("beat_schedule=HOURLY, result_backend=None", False),
        ("beat_schedule=HOURLY, result_backend='postroom://'", False),
    ],
)
def test_the_cleanup_is_scheduled_for_a_backend_that_needs_it(site: Site, settings: str, cleans: bool) -> None:
    site.write(f"""
        HOURLY = {{"hourly": {{"task": "tasks.same", "schedule": 3600}}}}
        app = Celery("tasks", broker="postroom://")
        app.conf.result_backend = "db+sqlite:///results.db"
        app.conf.update({settings})
    """)
    listed = site.command("schedule", "list")
    assert "celery-beat." in listed
    assert ("backend_cleanup" in listed) == cleans
    assert not (site.folder / "results.db").exists()


@pytest.mark.slow
def test_results_are_deleted_only_once_the_project_asks_for_it(site: Site) -> None:
    project = 'app = Celery("tasks", broker="postroom://", backend="db+sqlite:///results.db")\n'
    site.write(project)
    site.client("app.backend.mark_as_done('old', 1); same.delay(1)")
    assert "old results are not deleted" in site.command("doctor")
    assert "backend_cleanup" not in site.command("schedule", "list")
    site.write(project + "app.conf.result_expires = 0.001")
    (queue,) = {word for word in site.command("schedule", "list").split() if "backend_cleanup" in word}
    site.command("schedule", "run", queue)
    site.consume()
    eventually(lambda: site.client("print(app.AsyncResult('old').state)") == "PENDING")


@pytest.mark.slow
def test_sentry_that_is_initialized_in_beat_init_gets_its_check_ins(site: Site) -> None:
    site.write("""
        import sentry_sdk
        from sentry_sdk.integrations.celery import CeleryIntegration

        class Notes(sentry_sdk.Transport):
            def capture_envelope(self, envelope):
                for check_in in (item.payload.json for item in envelope if item.type == "check_in"):
                    note(f"{check_in['monitor_slug']} {check_in['status']}")

        @signals.beat_init.connect
        def monitor(sender, **_):
            note(f"beat_init {list(sender.scheduler.schedule)}")
            integration = CeleryIntegration(monitor_beat_tasks=True)
            sentry_sdk.init(
                "http://key@127.0.0.1/1",
                transport=Notes,
                integrations=[integration],
                auto_enabling_integrations=False,
            )

        app.conf.beat_schedule = {"rare": {"task": "tasks.same", "schedule": 300 * 86400, "args": [1]}}
    """)
    site.command("schedule", "run", "celery-beat.rare")
    site.consume("-Q", "celery", "-c", "2")
    eventually(lambda: "rare ok" in site.notes())
    site.stop()
    assert site.notes() == ["beat_init ['rare']", "rare in_progress", "rare ok"]


@pytest.mark.slow
def test_a_worker_refuses_an_entry_that_is_added_in_beat_init(site: Site) -> None:
    site.write("""
        @signals.beat_init.connect
        def add(sender, **_):
            sender.scheduler.add(name="added", task="tasks.same", schedule=60)

        app.conf.beat_schedule = {"rare": {"task": "tasks.same", "schedule": 300 * 86400, "args": [1]}}
    """)
    assert site.consume().wait(TIMEOUT) != 0
    assert "has added or removed these schedule entries: added" in site.stop()


@pytest.mark.parametrize("zone", ["ZoneInfo('America/New_York')", "timezone(timedelta(hours=-3))", "UTC"])
def test_a_crontab_with_a_nowfun_is_due_when_celery_says(site: Site, zone: str) -> None:
    site.write(f"""
        from datetime import UTC, datetime, timedelta, timezone
        from zoneinfo import ZoneInfo
        from celery.schedules import crontab
        app.conf.timezone = "Asia/Kolkata"
        morning = crontab(minute=0, hour=7, nowfun=lambda: datetime.now({zone}), app=app)
        app.conf.beat_schedule = {{"morning": {{"task": "tasks.same", "schedule": morning}}}}
    """)
    site.client("""
        import time_machine
        from postroom.core.queues import registry
        from postroom.core.runtime.runtime import current
        with time_machine.travel(now := datetime(2027, 1, 1, tzinfo=UTC), tick=False):
            current().extensions.load_integrations()
            due = registry.find_assignment("celery-beat.morning").schedule.after(now)
            assert due == now + morning.remaining_estimate(morning.now()), due
    """)


def test_entries_run_although_django_celery_beat_is_installed(site: Site) -> None:
    site.write("""
        import sys, types
        sys.modules["django_celery_beat.models"] = types.ModuleType("django_celery_beat.models")
        app.conf.beat_schedule = {"hourly": {"task": "tasks.same", "schedule": 3600}}
    """)
    assert "celery-beat.hourly" in site.command("schedule", "list")


def test_a_failed_publish_is_retried_and_only_a_late_crontab_is_skipped(site: Site) -> None:
    site.write("""
        from celery.beat import BeatLazyFunc
        from celery.schedules import crontab

        def flaky():
            if first_time("publish"):
                raise ConnectionError
            return "retried"

        app.conf.beat_cron_starting_deadline = 600
        app.conf.beat_schedule = {
            "late": {"task": "tasks.noted", "schedule": crontab(), "args": ["late"]},
            "timely": {"task": "tasks.noted", "schedule": crontab(), "args": ["timely"]},
            "interval": {"task": "tasks.noted", "schedule": 60, "args": ["interval"]},
            "flaky": {"task": "tasks.noted", "schedule": 60, "args": [BeatLazyFunc(flaky)]},
        }
    """)
    site.client("""
        from datetime import UTC, datetime, timedelta
        from postroom import Tick, queue_json_publish
        from postroom.extend import current
        from postroom.testing.room import open_room

        current().extensions.load_integrations()
        with open_room() as room:
            for name, late in {"late": 700, "timely": 300, "interval": 700, "flaky": 0}.items():
                queue_json_publish(f"celery-beat.{name}", Tick(datetime.now(UTC) - timedelta(seconds=late)))
            room.drain(raises=False)
    """)
    assert sorted(site.notes()) == ["interval", "retried", "timely"]


@pytest.mark.slow
def test_a_test_can_advance_through_the_entries(site: Site) -> None:
    site.write("""
        from datetime import UTC, datetime
        from celery.schedules import crontab

        @app.task
        def stamp():
            note(f"{datetime.now(UTC):%d %H:%M}")

        app.conf.beat_schedule = {"daily": {"task": "tasks.stamp", "schedule": crontab(minute=30, hour=7)}}
    """)
    site.client("""
        from datetime import UTC, datetime, timedelta
        import time_machine
        from postroom.testing.room import open_room

        with open_room() as room, time_machine.travel(datetime(2031, 3, 1, tzinfo=UTC)):
            room.advance(timedelta(days=2))
    """)
    assert site.notes() == ["01 07:30", "02 07:30"]


@pytest.mark.slow
def test_an_eta_after_an_advance_warns_but_a_countdown_does_not(site: Site) -> None:
    site.write("""
        @app.task
        def remind(): ...
    """)
    site.client("""
        import warnings
        from datetime import UTC, datetime, timedelta
        from postroom.testing.room import open_room

        with open_room() as room, warnings.catch_warnings(record=True) as caught:
            room.advance(timedelta(days=2))
            remind.apply_async(countdown=60)
            note(str(len(caught)))
            remind.apply_async(eta=datetime.now(UTC) + timedelta(days=3))
            note(str(caught[0].message).split()[0])
    """)
    assert site.notes() == ["0", "eta="]
