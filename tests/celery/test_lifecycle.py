"""The pool, the signals and the set-up that stand for those of ``celery worker``."""

import os
import signal
from collections import Counter
from itertools import pairwise
from textwrap import dedent

import pytest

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


@pytest.mark.slow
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
        shop.until(lambda: "tasks wait in celery.forgotten, which has no worker" in shop.log())
        assert "start postroom worker -Q forgotten" in shop.log()
    expected = dict.fromkeys(["imported", *ONCE], 1) | dict.fromkeys(
        [*FOR_EACH_PROCESS, *FOR_EACH_TASK, "started"], 3
    )
    assert Counter(name for (name,) in shop.records()) == expected
    assert shop.log().count("tasks.logs[it]: hello") == 3


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_process_over_max_memory_per_child_runs_no_further_task(local: Project) -> None:
    shop = Shop(
        local,
        """
        app.conf.worker_max_memory_per_child = 150_000

        @app.task(ignore_result=True)
        def work(kind):
            record(kind, os.getpid())
            if kind != "small":
                b"x" * 160_000_000
            assert kind != "fails"
        """,
    )
    # After so many short tasks, the consumer sends the next ones ahead.
    kinds = ["small"] * 150 + ["succeeds"] + ["small"] * 5 + ["fails"] + ["small"] * 5
    shop.python(f"[work.delay(kind) for kind in {kinds}]")
    with shop.worker():
        shop.until(lambda: len(shop.records()) == len(kinds))
    assert [kind for kind, _ in shop.records()] == kinds
    assert list(Counter(pid for _, pid in shop.records()).values()) == [151, 6, 5]


MAIN = f"""
import tempfile, threading
from celery.utils.log import current_process_index

scratch = tempfile.TemporaryDirectory(prefix="scratch", dir=".")
thread = threading.Thread(target=threading.Event().wait, daemon=True)
thread.start()
for name in {ONCE}:
    getattr(signals, name).connect(lambda name=name, **_: record("main", name, os.getpid()), weak=False)

@app.task
def where():
    record("task", os.getpid(), os.path.exists(scratch.name))
"""


@pytest.mark.slow
def test_executors_are_forked_from_the_main_process_whatever_it_has_started(local: Project) -> None:
    source = """
        import postroom

        app.conf.update(worker_max_tasks_per_child=1, worker_concurrency=2)

        @signals.worker_process_init.connect
        def take(**_):
            record(current_process_index(), "taken")

        @signals.worker_process_shutdown.connect
        def release(**_):
            record(current_process_index(), "released")

        @postroom.job
        def native() -> None:
            record("job", thread.is_alive())
        """
    shop = Shop(local, MAIN + dedent(source))
    shop.python("[where.delay() for _ in range(6)]; native.enqueue()")
    with shop.worker("--all"):
        shop.until(lambda: len(shop.records("task")) == 6 and shop.records("job"))
    main = shop.records("main")[0][1]
    assert shop.records("main") == [[name, main] for name in ONCE]
    assert len({pid for pid, has_scratch in shop.records("task") if has_scratch} - {main}) == 6
    assert not list(shop.folder.glob("scratch*"))
    assert shop.records("job") == [[True]]  # it has an import of its own
    assert {each[0] for each in shop.records() if each[1] == "taken"} == {1, 2}
    for index in (1, 2):
        assert all(earlier != later for earlier, later in pairwise(shop.records(index)))


@pytest.mark.slow
def test_the_main_process_is_replaced_if_it_dies_and_outlives_a_reload(local: Project) -> None:
    shop = Shop(local, MAIN + "app.conf.worker_max_tasks_per_child = 1")

    def senders(name: str) -> list[int]:
        return [pid for each, pid in shop.records("main") if each == name]

    with shop.worker() as worker:
        shop.until(lambda: senders("worker_ready"))
        os.kill(senders("worker_ready")[0], signal.SIGKILL)
        shop.python("[where.delay() for _ in range(4)]")
        shop.until(lambda: len(shop.records("task")) == 4)
        worker.send_signal(signal.SIGHUP)
        shop.until(lambda: "loaded the new code" in shop.log())
        shop.python("[where.delay() for _ in range(2)]")
        shop.until(lambda: len(shop.records("task")) == 6)
    _, replacement, _ = senders("worker_init")
    assert senders("worker_shutdown") == [replacement]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pool", "flags", "threads"), [("threads", [], 3), ("gevent", ["-c", "4"], 4), ("solo", ["-c", "4"], 1)]
)
def test_other_pools_run_tasks_in_the_main_process(local: Project, pool, flags, threads) -> None:
    source = f"""
        app.conf.update(worker_pool={pool!r}, worker_concurrency=3, worker_max_tasks_per_child=1)
        barrier = threading.Barrier({threads})

        @app.task
        def meet():
            barrier.wait()
            record("task", os.getpid(), threading.get_ident())
        """
    shop = Shop(local, MAIN + dedent(source))
    shop.python("[meet.delay() for _ in range(12)]")
    with shop.worker("--all", *flags):
        shop.until(lambda: len(shop.records("task")) == 12)
    (main,) = {pid for pid, _ in shop.records("task")}
    assert shop.records("main") == [[name, main] for name in ONCE]
    assert len({thread for _, thread in shop.records("task")}) == threads


@pytest.mark.slow
@pytest.mark.parametrize("choice", ["--all", "-Qkept,left:out"])
def test_startup_signals_change_settings_and_queues(local: Project, choice) -> None:
    shop = Shop(
        local,
        """
        @signals.celeryd_init.connect
        def configure(conf, **_):
            conf.update(worker_concurrency=1, worker_max_tasks_per_child=1, task_default_queue="kept")
            conf.task_routes = {"other": "left:out"}

        @signals.celeryd_after_setup.connect
        def choose(instance, **_):
            instance.app.amqp.queues.select_add("added")
            instance.app.amqp.queues.deselect("left:out")

        @signals.worker_ready.connect
        def ready(sender, **_):
            record("ready", sender.controller.concurrency, [queue.name for queue in sender.task_consumer.queues])

        @app.task
        def where(queue):
            record("task", queue, os.getpid())
        """,
    )
    shop.python('[where.apply_async([queue], queue=queue) for queue in ("left:out", "kept", "added")]')
    shop.run("-m", "postroom", "process_queue", choice, "--until-empty")
    pids = dict(shop.records("task"))
    assert pids.keys() == {"kept", "added"}
    assert pids["kept"] != pids["added"]
    assert shop.records("ready") == [[1, ["kept", "added"]]]


@pytest.mark.slow
def test_bootsteps_are_created_in_order_and_not_started(local: Project) -> None:
    shop = Shop(
        local,
        """
        from celery import bootsteps

        class Required(bootsteps.StartStopStep):
            requires = ["celery.worker.components:Pool"]

            def __init__(self, worker, **options):
                worker.size = worker.concurrency

            def start(self, worker):
                record("started")

        class Context(bootsteps.Step):
            requires = [Required]

            def __init__(self, worker, **options):
                self.size = worker.size
                signals.task_prerun.connect(self.bind)

            def bind(self, **_):
                record("bound", self.size)

        class Broken(bootsteps.Step):
            def __init__(self, consumer, **options):
                consumer.hub.call_soon(print)

        app.steps["worker"].add(Context)
        app.steps["consumer"].add(Broken)
        """,
    )
    shop.python('note.delay("task")')
    with shop.worker():
        shop.until(lambda: shop.records("task"))
    assert shop.records() == [["bound", 1], ["task"]]
    assert "the bootstep tasks.Broken cannot be created" in shop.log()


@pytest.mark.slow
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


@pytest.mark.slow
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


@pytest.mark.slow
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


@pytest.mark.medium
def test_tasks_go_on_when_the_events_of_a_schedule_use_up_max_tasks_per_child(simulated, monkeypatch) -> None:
    from tests.apps.celery_tasks import app

    monkeypatch.setenv("POSTROOM_CELERY", "tests.apps.celery_tasks:app")
    app.conf.update(worker_max_tasks_per_child=3, beat_schedule={"work": {"task": "work", "schedule": 1.0}})
    simulated.consumer("--all", "-c", "1", app="tests.apps.celery_tasks")
    simulated.until(lambda: len(simulated.ns()) >= 20, seconds=25)
    assert max(Counter(effect["pid"] for effect in simulated.effects("end")).values()) <= 3


@pytest.mark.slow
def test_an_executor_flushes_sentry_although_it_skips_the_exit_handlers_of_the_import(local: Project) -> None:
    source = """
        import atexit, sentry_sdk

        class Buffered(sentry_sdk.Transport):
            envelopes = []
            capture_envelope = envelopes.append

            def flush(self, *_, **__):
                while self.envelopes:
                    record("sent", self.envelopes.pop().get_event()["message"])

        sentry_sdk.init("http://key@127.0.0.1/1", transport=Buffered, auto_enabling_integrations=False)
        atexit.register(record, "exit", "import")

        @app.task
        def reports():
            atexit.register(record, "exit", "task")
            sentry_sdk.capture_message("hello")
        """
    shop = Shop(local, MAIN + dedent(source))
    shop.python("reports.delay(); atexit.unregister(record)")
    shop.run("-m", "postroom", "process_queue", "--all", "-c", "1", "--until-empty")
    assert shop.records("sent") == [["hello"]]
    assert shop.records("exit") == [["task"], ["import"]]


@pytest.mark.slow
def test_a_thread_of_worker_process_init_does_not_hold_up_the_next_executor(local: Project) -> None:
    source = """
        import threading

        app.conf.worker_max_tasks_per_child = 1
        app.loader.on_worker_shutdown = lambda: record("loader")

        @signals.worker_process_init.connect
        def serve(**_):
            threading.Thread(target=threading.Event().wait).start()

        @app.task
        def later():
            threading.Timer(1.5, record, ["later"]).start()
        """
    shop = Shop(local, source)
    shop.python('later.delay(); note.delay("next")')
    with shop.worker("--all", "-c", "1", "--grace", "3600"):
        shop.until(lambda: shop.records("next"))
    assert shop.records() == [["later"], ["next"], ["loader"]]


@pytest.mark.slow
def test_a_thread_pool_stays_as_it_is_after_a_task_has_needed_the_main_thread(local: Project) -> None:
    source = """
        import threading

        app.conf.worker_pool = "threads"
        barrier = threading.Barrier(2)
        signals.worker_init.connect(lambda **_: record("init", os.getpid()), weak=False)

        @app.task(bind=True)
        def alarm(self, can_store):
            record("alarm")
            if not can_store:  # so another process records the failure
                self.backend.store_result = None
            signal.signal(signal.SIGALRM, print)

        @app.task
        def meet():
            barrier.wait()
            record("met", os.getpid())
        """
    shop = Shop(local, source)
    shop.python('alarm.delay(True); alarm.apply_async([False], task_id="it")')
    with shop.worker("--all", "-c", "2"):
        shop.until(lambda: len(shop.dead()) == 2 or len(shop.records("alarm")) > 2)
        assert len(shop.records("alarm")) == 2
        shop.python("meet.delay(); meet.delay()")
        shop.until(lambda: len(shop.records("met")) == 2)
    assert shop.records("met") == shop.records("init") * 2
    assert shop.result("it") == ("FAILURE", "ValueError")


@pytest.mark.slow
def test_a_soft_time_limit_interrupts_a_query_during_the_shutdown(local: Project) -> None:
    source = """
        @app.task(soft_time_limit=2)
        def query():
            from django.db import connection
            record("started")
            connection.cursor().execute("WITH n AS (SELECT 1 UNION ALL SELECT 1 FROM n) SELECT count(*) FROM n")
        """
    shop = Shop(local, source)
    (shop.folder / "settings.py").write_text(SETTINGS)
    shop.environment |= {"DJANGO_SETTINGS_MODULE": "settings", "POSTROOM_CELERY": "", "POSTROOM_BROKER": ""}
    shop.python('query.apply_async(task_id="it")')
    with shop.worker(command=("-m", "django")):
        shop.until(shop.records)
    assert shop.result("it") == ("FAILURE", "SoftTimeLimitExceeded")


@pytest.mark.slow
def test_task_unknown_and_task_rejected_are_sent(local: Project) -> None:
    source = """
        @signals.task_unknown.connect
        def unknown(sender, name, id, message, exc, **_):
            record("unknown", name, id, message.headers["id"], type(exc).__name__, sender.app.main)
            record("arguments", message.payload[0])

        @signals.task_rejected.connect
        def rejected(sender, message, exc, **_):
            record("rejected", message.properties["correlation_id"], type(exc).__name__, sender.app.main)
            try:
                message.decode()
            except type(exc):
                record("not unpickled", message.content_type, bool(message.body))
        """
    shop = Shop(local, source)
    shop.python('app.send_task("new", [7], task_id="a"); note.apply_async(task_id="b", serializer="pickle")')
    impatient = (
        "import runpy, postroom.base.policy.verdict as verdict; verdict.NEWER_CODE_TIMEOUT = -1.0;"
        "runpy.run_module('postroom', run_name='__main__')"
    )
    with shop.worker(command=("-c", impatient)):
        shop.until(lambda: len(shop.dead()) == 2)
    assert shop.records("unknown") == [["new", "a", "a", "NotRegistered", "tasks"]]
    assert shop.records("arguments") == [[[7]]]
    assert shop.records("rejected") == [["b", "ContentDisallowed", "tasks"]]
    assert shop.records("not unpickled") == [["application/x-python-serialize", True]]


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"serializer": "pickle"}, {"compression": "gzip"}], ids=str)
def test_task_received_gets_celerys_request(local: Project, options: dict) -> None:
    source = """
        app.conf.accept_content = ["json", "pickle"]

        @signals.task_received.connect
        def received(sender, request, **_):
            from celery.worker.request import Request

            if request.name != "tasks.greet":
                return
            record("types", isinstance(request, Request), request.task.name, request.expires.year, sender.app.main)
            record("request", request.task_id, request.info()["args"], request.message.payload[0])
            record("headers", request.request_dict["tenant"], request.message.headers["tenant"])
            record("canvas", request.request_dict["callbacks"][0]["task"], request.chord)
            request.kwargs["language"] = "de"
            request.request_dict["tenant"] = "changed"

        @app.task(bind=True)
        def greet(self, name, language="en"):
            record("task", name, language, self.request.tenant)
        """
    shop = Shop(local, source)
    shop.python(f"""
        from datetime import UTC, datetime
        greet.apply_async(
            ["Ada"], task_id="it", headers={{"tenant": "a"}}, expires=datetime(2100, 6, 1, tzinfo=UTC),
            link=note.si("linked"), **{options},
        )
        """)
    with shop.worker():
        shop.until(lambda: shop.records("linked"))
    assert shop.records() == [
        ["types", True, "tasks.greet", 2100, "tasks"],
        ["request", "it", ["Ada"], ["Ada"]],
        ["headers", "a", "a"],
        ["canvas", "tasks.note", None],
        ["task", "Ada", "de", "changed"],
        ["linked"],
    ]
