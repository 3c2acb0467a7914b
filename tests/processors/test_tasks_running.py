"""How a real worker runs Django's tasks: interruptions, the shared loop, signals, and the names that it reports."""

import json
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from testbed.waiting import TIMEOUT
from tests import forked
from tests.django_projects.projects import environment
from tests.project import eventually

pytestmark = pytest.mark.slow

SETTINGS = """
SECRET_KEY = "x"
ROOT_URLCONF = "urls"
INSTALLED_APPS = ["postroom.django", "postroom.django.schedules", "postroom.processors.tasks", "shop"]
OPTIONS = dict(transaction_mode="IMMEDIATE", init_command="PRAGMA journal_mode=WAL", timeout=20)
DATABASES = dict(default=dict(ENGINE="django.db.backends.sqlite3", NAME="{folder}/shop.db", OPTIONS=OPTIONS))
POSTROOM = dict(BROKER="sqlite:///{folder}/queues.db")
TASKS = dict(default=dict(BACKEND="postroom.processors.tasks.PostroomBackend", OPTIONS={options}))
"""

TASKS = """
import asyncio, json, logging, threading
from asgiref.sync import sync_to_async
from postroom import current_job
from postroom.processors.tasks.models import StoredResult
from django.tasks import signals, task

local = threading.local()

def note(kind, value):
    with open("notes", "a") as file:
        file.write(json.dumps([kind, value]) + "\\n")

def finished(task_result, **kwargs):
    note("finished", [task_result.status, *(error.exception_class.__name__ for error in task_result.errors)])

signals.task_finished.connect(finished)

@task
async def wait():
    note("queue", current_job().queue)
    note("loop", id(asyncio.get_running_loop()))
    note("threads", threading.active_count())
    note("step", "began")
    try:
        await asyncio.sleep(600)
    finally:
        await StoredResult.objects.acount()
        note("step", "cleaned up")

@task
async def read_tenant():
    await asyncio.sleep(0.2)
    note("has own tenant", await sync_to_async(getattr)(local, "tenant") == current_job().id)

@task
def fail():
    note("name", current_job().name)
    logging.getLogger("shop").warning("about to fail")
    raise ValueError
"""

TENANTS = """
from shop.tasks import local, signals

def select_tenant(task_result, **kwargs):
    local.tenant = task_result.id

signals.task_started.connect(select_tenant)
"""

DATABASE_LOG = """
import logging
from shop.tasks import StoredResult, note

class DatabaseHandler(logging.Handler):
    def emit(self, record):
        note("logged", StoredResult.objects.get().status)

for name in ("django.tasks", "django_tasks"):
    logging.getLogger(name).setLevel(logging.INFO)
    logging.getLogger(name).addHandler(DatabaseHandler(logging.INFO))
"""

MONITORING = """
import sentry_sdk
from opentelemetry import trace
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from shop.tasks import note

class Spans(SpanProcessor):
    def on_end(self, span):
        note(span.name, span.attributes.get("postroom.job"))

class Reports(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if "exception" in (report := envelope.get_event() or {}):
            note("sentry", report["tags"].get("job"))

trace.set_tracer_provider(TracerProvider())
trace.get_tracer_provider().add_span_processor(Spans())
sentry_sdk.init("http://key@127.0.0.1/1", transport=Reports, auto_enabling_integrations=False)
"""

BACKPORT = """
from django_tasks import signals
from shop.tasks import note

for name in ("task_enqueued", "task_started", "task_finished"):
    getattr(signals, name).connect(lambda name=name, **kwargs: note("signal", name), weak=False)
"""

UNCOUNTED = """
import os, signal, time

async def wait_for(path):
    while not os.path.exists(path):
        await asyncio.sleep(0.02)

@task
async def fail_beside_block(error):
    note("step", "began")
    open("began", "w").close()
    await wait_for("unblocked")
    raise {"ValueError": ValueError, "TimeoutError": TimeoutError}[error]

@task
async def block():
    await wait_for("began")
    time.sleep(3)
    open("unblocked", "w").close()

@task
def convert():
    import os, subprocess
    if not os.path.exists("began"):
        open("began", "w").close()
        with subprocess.Popen(["sleep", "600"]) as program:
            for pid in (program.pid, os.getpid(), os.getppid()):
                os.kill(pid, signal.SIGTERM)
        raise RuntimeError("the program has failed")

@task
def need_main_thread():
    note("step", "began")
    signal.signal(signal.SIGUSR2, signal.getsignal(signal.SIGUSR2) or signal.SIG_DFL)

@task
def wait_on_thread():
    note("thread", "taken")
    time.sleep(600)
"""

LONG_TASKS = """
import signal, time

@task
def hang():
    note("step", "began")
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    time.sleep(600)

@task
def take_long():
    note("step", "began")
    time.sleep(3)
"""

RECEIVER = """
from django.db.models.signals import post_save
post_save.connect(lambda **kwargs: None, weak=False)
"""


class Shop:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.env = environment(DJANGO_SETTINGS_MODULE="settings", PYTHONPATH=str(folder))
        self.worker: Any = None

    def create(self, workers: str = "", **options: object) -> None:
        (self.folder / "shop").mkdir()
        self.write("settings.py", SETTINGS.format(folder=self.folder, options=options))
        self.write("urls.py", "urlpatterns = []")
        self.write("shop/__init__.py", "")
        self.write("shop/tasks.py", TASKS)
        self.write("shop/workers.py", workers)
        self.write("notes", "")
        self.run("from django.core.management import call_command; call_command('migrate')")

    def write(self, name: str, text: str) -> None:
        (self.folder / name).write_text(text)

    def run(self, code: str) -> str:
        setup = "import django, postroom; django.setup(); from shop import tasks, workers\n"
        result = forked.run(["-c", setup + code], self.folder, self.env)
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()

    def start(self, *flags: str) -> None:
        words = ["-m", "postroom", "worker", "--app", "django", "--grace", "1", *flags]
        self.worker = forked.start(words, self.folder, self.env)

    def stop(self) -> str:
        worker, self.worker = self.worker, None
        worker.terminate()
        return "".join(worker.communicate(TIMEOUT))

    def notes(self, kind: str, at_least: int = 1) -> list[Any]:
        def read() -> list[Any]:
            lines = (self.folder / "notes").read_text().splitlines()
            return [value for its_kind, value in map(json.loads, lines) if its_kind == kind]

        eventually(lambda: len(read()) >= at_least, self.worker)
        return read()


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    shop = Shop(tmp_path)
    yield shop
    if shop.worker is not None:
        print(shop.stop())


on_both_queues = pytest.mark.parametrize("options", [{"queue_per_task": False}, {}], ids=["shared", "own"])


@on_both_queues
def test_an_async_task_that_times_out_ends_before_its_retry(shop: Shop, options: dict[str, Any]) -> None:
    shop.create(timeout=1, max_attempts=2, backoff=0.01, **options)
    shop.run("tasks.wait.enqueue()")
    shop.start()
    assert shop.notes("finished") == [["FAILED", "TimeLimitReached", "TimeLimitReached"]]
    assert shop.notes("step") == ["began", "cleaned up"] * 2


@on_both_queues
def test_a_task_that_raises_runs_once(shop: Shop, options: dict[str, Any]) -> None:
    shop.create(**options)
    shop.run("tasks.fail.enqueue()")
    shop.start()
    assert shop.notes("finished") == [["FAILED", "ValueError"]]


def test_a_task_that_is_killed_at_its_time_limit_runs_once(shop: Shop) -> None:
    shop.create(timeout=0.5, thread_safe=False)
    shop.write("shop/tasks.py", TASKS + LONG_TASKS)
    shop.run("tasks.hang.enqueue()")
    shop.start()
    assert shop.notes("finished") == [["FAILED", "Bury"]]
    assert shop.notes("step") == ["began"]


@on_both_queues
def test_a_shutdown_waits_for_a_task_without_a_timeout(shop: Shop, options: dict[str, Any]) -> None:
    shop.create(**options)
    shop.write("shop/tasks.py", TASKS + LONG_TASKS)
    shop.run("tasks.take_long.enqueue()")
    shop.worker = forked.start(["-m", "postroom", "worker", "--app", "django"], shop.folder, shop.env)
    shop.notes("step")
    assert "as long as it takes" in shop.stop()
    assert shop.notes("finished", at_least=0) == [["SUCCESSFUL"]]


@pytest.mark.parametrize(("error", "runs"), [("ValueError", 1), ("TimeoutError", 2)])
def test_a_task_on_a_blocked_loop_is_failed_once_and_runs_again_only_if_requeued(
    shop: Shop, error: str, runs: int
) -> None:
    shop.create(max_attempts=1)
    shop.write("shop/tasks.py", TASKS + UNCOUNTED)
    shop.run(f"tasks.fail_beside_block.enqueue({error!r}); tasks.block.enqueue()")
    words = ["-m", "postroom", "worker", "--app", "django", "--until-empty"]
    assert "was blocked" in forked.run(words, shop.folder, shop.env).stderr
    assert sorted(shop.notes("finished")) == [["FAILED", error], ["SUCCESSFUL"]]
    assert len(shop.notes("step")) == runs

    requeue = ["-m", "postroom", "dead", "requeue", "task.shop.tasks.fail_beside_block", "--all", "--app", "django"]
    assert forked.run(requeue, shop.folder, shop.env).returncode == 0
    forked.run(words, shop.folder, shop.env)
    assert len(shop.notes("step")) == runs + 1


def test_a_task_whose_program_dies_of_the_workers_sigterm_is_not_failed(shop: Shop) -> None:
    shop.create(max_attempts=1)
    shop.write("shop/tasks.py", TASKS + UNCOUNTED)
    shop.run("tasks.convert.enqueue()")
    shop.start("--grace", "60")
    shop.worker.communicate(TIMEOUT)
    shop.start()
    assert [status for status, *_ in shop.notes("finished")] == ["SUCCESSFUL"]


def test_a_task_that_starts_again_on_the_main_thread_is_not_failed_before(shop: Shop) -> None:
    shop.create(max_attempts=1)
    shop.write("shop/tasks.py", TASKS + UNCOUNTED)
    shop.run("tasks.wait_on_thread.enqueue()")
    shop.start()
    shop.notes("thread")
    shop.run("tasks.need_main_thread.enqueue()")
    shop.notes("step", at_least=2)
    assert shop.notes("finished") == [["SUCCESSFUL"]]


def test_a_timeout_stops_the_async_tasks_on_all_threads_of_a_shared_queue(shop: Shop) -> None:
    shop.create(timeout=2, max_attempts=1, concurrency=3, processes=1)
    shop.run("for _ in range(3): tasks.wait.enqueue()")
    shop.start()
    assert shop.notes("finished", at_least=3) == [["FAILED", "TimeLimitReached"]] * 3
    assert shop.notes("step").count("cleaned up") == 3


@on_both_queues
def test_a_cancellation_stops_an_async_task_and_finishes_it_once(shop: Shop, options: dict[str, Any]) -> None:
    shop.create(**options)
    task_id = shop.run("print(tasks.wait.enqueue().id)")
    shop.start()
    (queue,) = shop.notes("queue")
    shop.run(f"postroom.cancel_event({queue!r}, {task_id!r}, running=True)")
    assert shop.notes("step", at_least=2) == ["began", "cleaned up"]
    shop.stop()
    assert shop.notes("finished", at_least=0) == [["FAILED", "Drop"]]


def test_waiting_tasks_on_their_own_queue_share_the_loop_and_hold_no_thread(shop: Shop) -> None:
    shop.create()
    shop.write("shop/tasks.py", TASKS.replace("@task", "@task(concurrency=60)"))
    shop.run("for _ in range(60): tasks.wait.enqueue()")
    shop.start()
    assert max(shop.notes("threads", at_least=60)) < 25
    assert len(set(shop.notes("loop"))) == 1


@on_both_queues
def test_an_async_task_keeps_the_thread_that_a_receiver_has_prepared(shop: Shop, options: dict[str, Any]) -> None:
    shop.create(TENANTS, **options)
    shop.run("for _ in range(8): tasks.read_tenant.enqueue()")
    shop.start()
    assert shop.notes("has own tenant", at_least=8) == [True] * 8
    assert shop.notes("finished", at_least=8) == [["SUCCESSFUL"]] * 8


def test_a_new_queue_inherits_the_pause_of_the_shared_one_only_once(shop: Shop) -> None:
    shop.create("from postroom.extend import broker", queue_per_task=False)
    broker = "workers.broker()"
    shop.run(f"tasks.wait.enqueue(); {broker}.pause('tasks.default')")
    shop.write("settings.py", SETTINGS.format(folder=shop.folder, options={}))
    shop.run("tasks.fail.enqueue()")
    shop.start("--queue", "tasks.default")
    print_paused = f"print({broker}.figures('task.shop.tasks.fail').paused)"
    eventually(lambda: shop.run(print_paused) == "True", shop.worker)
    assert shop.notes("name", at_least=0) == []
    shop.run(f"{broker}.resume('task.shop.tasks.fail')")
    assert shop.notes("name") == ["shop.tasks.fail"]
    shop.stop()

    shop.run("tasks.fail.enqueue()")
    shop.start("--queue", "tasks.default")
    shop.notes("name", at_least=2)
    assert shop.notes("queue", at_least=0) == []
    shop.run(f"{broker}.resume('tasks.default')")
    assert shop.notes("queue") == ["tasks.default"]


def test_enqueued_and_scheduled_tasks_are_named_in_the_log_and_to_monitoring_tools(shop: Shop) -> None:
    shop.create(MONITORING, max_attempts=1)
    task_ids = shop.run(
        "from postroom.django.schedules.models import Schedule\n"
        "schedule = Schedule(name='nightly', queue='tasks.default', payload={'task': 'shop.tasks.fail'})\n"
        "print(tasks.fail.enqueue().id, schedule.publish())"
    ).split()
    shop.start()
    for kind in ("name", "send task.shop.tasks.fail", "process task.shop.tasks.fail", "sentry"):
        assert set(shop.notes(kind, at_least=2)) == {"shop.tasks.fail"}, kind
    log = shop.stop()
    for task_id in task_ids:
        assert f"task.shop.tasks.fail {task_id} (shop.tasks.fail) about to fail" in log


@pytest.mark.skipif(find_spec("django_tasks") is None, reason="needs django-tasks")
def test_each_signal_of_the_backport_is_sent_once(shop: Shop) -> None:
    shop.create(BACKPORT, max_attempts=1)
    shop.run("tasks.fail.enqueue()")
    shop.start()
    assert shop.notes("signal", at_least=3) == ["task_enqueued", "task_started", "task_finished"]


def test_the_doctor_warns_of_a_receiver_that_only_the_urlconf_imports(shop: Shop) -> None:
    shop.create()
    shop.run("tasks.fail.enqueue()")  # This creates the broker.
    shop.write("urls.py", "from django.urls import include, path\nurlpatterns = [path('', include('shop.urls'))]")
    shop.write("shop/urls.py", "from . import everywhere, tasks, views\nurlpatterns = []")
    shop.write("shop/views.py", RECEIVER)
    shop.write("shop/everywhere.py", RECEIVER)
    shop.write("shop/workers.py", "from . import everywhere")
    output = forked.run(["-m", "postroom", "doctor", "--app", "django"], shop.folder, shop.env).stdout
    assert "shop.views has a receiver of post_save" in output
    assert output.count("has a receiver") == 1


def test_a_log_handler_may_use_the_orm_for_the_start_of_an_async_task(shop: Shop) -> None:
    shop.create(DATABASE_LOG)
    shop.run("tasks.wait.enqueue()")
    shop.start()
    shop.notes("step")
    assert shop.notes("logged", at_least=0) == ["RUNNING"]


@pytest.mark.parametrize(
    ("configuration", "is_logged"),
    [
        ("", False),
        ("logging.basicConfig()", False),
        ("for name in ('django.tasks', 'django_tasks'): logging.getLogger(name).setLevel('INFO')", True),
    ],
    ids=["default", "root handler", "own level"],
)
def test_a_task_that_succeeds_is_logged_only_on_request(shop, configuration, is_logged):
    shop.create(f"import logging\n{configuration}")
    shop.write("shop/tasks.py", TASKS + "\n@task\ndef greet():\n    note('step', 'greeted')\n")
    shop.run("tasks.greet.enqueue()")
    shop.start()
    shop.notes("step")
    assert ("state=SUCCESSFUL" in shop.stop()) is is_logged
