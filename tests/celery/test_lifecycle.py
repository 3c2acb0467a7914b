"""The pool, the signals and the set-up that stand for those of ``celery worker``."""

from collections import Counter

from tests.celery.shop import Shop
from tests.project import Project

ONCE = [
    "celeryd_init",
    "worker_init",
    "celeryd_after_setup",
    "worker_ready",
    "worker_shutting_down",
    "worker_shutdown",
]
FOR_EACH_PROCESS = ["worker_process_init", "worker_process_shutdown"]
FOR_EACH_TASK = ["task_received", "task_prerun", "task_success", "task_postrun"]


def test_queues_share_one_forked_pool_and_each_signal_is_sent_once(local: Project) -> None:
    shop = Shop(
        local,
        f"""
        from celery.utils.log import get_task_logger

        app.conf.worker_concurrency = 3
        record("imported")
        for name in {[*ONCE, *FOR_EACH_PROCESS, *FOR_EACH_TASK]}:
            getattr(signals, name).connect(lambda name=name, **_: record(name), weak=False)

        @app.task
        def logs():
            get_task_logger(__name__).info("hello")
            record("started")
            wait_for("open")
        """,
    )
    shop.python('[logs.apply_async(queue=queue, task_id="it") for queue in ("a", "a", "b:c", "forgotten")]')
    (shop.folder / "records").write_text("")
    with shop.worker("-Q", "a,b:c", "-l", "info"):
        shop.until(lambda: len(shop.records("started")) == 3)
        (shop.folder / "open").touch()
        shop.until(lambda: "tasks wait in celery.forgotten, which has no consumer" in shop.log())
    expected = dict.fromkeys(["imported", *ONCE], 1) | dict.fromkeys(
        [*FOR_EACH_PROCESS, *FOR_EACH_TASK, "started"], 3
    )
    assert Counter(name for (name,) in shop.records()) == expected
    assert shop.log().count("tasks.logs[it]: hello") == 3


def test_max_tasks_per_child_counts_the_tasks_of_all_queues(local: Project) -> None:
    shop = Shop(
        local,
        """
        app.conf.worker_max_tasks_per_child = 2

        @app.task
        def where():
            record(os.getpid())
        """,
    )
    shop.python('[where.apply_async(queue=queue) for queue in "abcabcab"]')
    with shop.worker("-Q", "a,b,c", "-c", "1"):
        shop.until(lambda: len(shop.records()) == 8)
    assert list(Counter(pid for (pid,) in shop.records()).values()) == [2] * 4


def test_max_memory_per_child_replaces_the_process(local: Project) -> None:
    shop = Shop(
        local,
        """
        app.conf.worker_max_memory_per_child = 1000

        @app.task
        def where():
            record(os.getpid())
            where.delay()
        """,
    )
    shop.python("where.delay()")
    with shop.worker():
        shop.until(lambda: len({pid for (pid,) in shop.records()}) > 1)


def test_in_process_runs_tasks_and_leaves_the_output_to_a_debugger(local: Project) -> None:
    shop = Shop(
        local,
        """
        @app.task
        def where():
            record(os.getpid(), sys.stdout is sys.__stdout__)
        """,
    )
    shop.python('where.apply_async(queue="a")')
    with shop.worker("-Q", "a", "--in-process") as worker:
        shop.until(shop.records)
    assert shop.records() == [[worker.pid, True]]


SETTINGS = """
SECRET_KEY = "secret"
INSTALLED_APPS = ["postroom.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "CONN_MAX_AGE": 600}}
POSTROOM = {"BROKER": "sqlite:///tasks.db", "CELERY": "tasks:app"}
BASE_DIR = __import__("os").getcwd()
"""


def test_a_django_project_needs_only_settings_and_keeps_its_connection(local: Project) -> None:
    shop = Shop(
        local,
        """
        @app.task
        def query():
            from django.db import connection
            record(connection.connection is not None)
            connection.ensure_connection()
        """,
    )
    (shop.folder / "settings.py").write_text(SETTINGS)
    shop.environment |= {"DJANGO_SETTINGS_MODULE": "settings", "POSTROOM_CELERY": "", "POSTROOM_BROKER": ""}
    shop.python("query.delay(); query.delay()")  # a script that has not called django.setup()
    with shop.worker("-Q", shop.queue, "-c", "1", command=("-m", "django")):
        shop.until(lambda: len(shop.records()) == 2)
    assert shop.records() == [[False], [True]]


def test_an_argument_cannot_forge_a_record_of_celery(local: Project) -> None:
    shop = Shop(
        local,
        """
        @app.task
        def fails(name):
            raise ValueError(name)
        """,
    )
    shop.python('fails.delay("ada" + chr(10) + "forged" + chr(13) + chr(27))')
    with shop.worker():
        shop.until(lambda: "raised unexpected" in shop.log())
    assert "ValueError: ada\n    forged\\r\\x1b" in shop.log()
    assert "\nforged" not in shop.log()


def test_tasks_go_on_when_the_events_of_a_schedule_use_up_max_tasks_per_child(simulated, monkeypatch) -> None:
    from tests.apps.celery_tasks import app

    monkeypatch.setenv("POSTROOM_CELERY", "tests.apps.celery_tasks:app")
    app.conf.update(worker_max_tasks_per_child=3, beat_schedule={"work": {"task": "work", "schedule": 1.0}})
    simulated.consumer("--all", "-c", "1", app="tests.apps.celery_tasks")
    simulated.until(lambda: len(simulated.ns()) >= 20, seconds=25)
    assert max(Counter(effect["pid"] for effect in simulated.effects("end")).values()) <= 3
