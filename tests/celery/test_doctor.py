"""What ``doctor`` and a consumer's start say about a Celery application."""

from types import SimpleNamespace

import pytest
from celery import Celery, Task, bootsteps, signals
from celery.app.defaults import DEFAULTS
from celery.concurrency.thread import TaskPool
from celery.fixups.django import DjangoWorkerFixup
from celery.utils.dispatch import Signal

from postroom.celery.doctor import Doctor
from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import ROOT

from .caller import calling
from .published import record

SOURCE = ROOT / "src"
TROUBLED = """
from celery import Celery, bootsteps, signals
from celery.worker.control import control_command
from kombu import Exchange, Queue
from kombu.common import Broadcast

app = Celery(broker="redis://:secret@old", backend="cache+memory://")
app.conf.update(worker_pool="gevent", worker_prefetch_multiplier=1, worker_send_task_events=True)
app.conf.task_queues = [Queue("celery"), Broadcast("all"), Queue("odd", Exchange("odd", "headers"))]

class Liveness(bootsteps.StartStopStep):
    def start(self, worker): ...
app.steps["worker"].add(Liveness)

@signals.heartbeat_sent.connect
def touch(**_): ...

@control_command()
def reload_models(state): ...

@app.task(Request="troubled:Request", priority=0)
def length(): ...
"""


@pytest.fixture
def caller(tmp_path):
    with calling(tmp_path, f"sqlite:///{tmp_path}/postroom.db") as its:
        yield its


@pytest.mark.medium
def test_a_plain_application_has_no_findings_but_a_forgotten_queue(caller):
    record.apply_async(["a"], queue="first-named-here")
    doctor = caller.command("doctor")
    assert doctor.wait(TIMEOUT) == 1
    assert [line[:2] for line in caller.log(doctor).splitlines() if " celery: " in line] == ["ok"]
    assert "worker -Q first-named-here" in caller.log(doctor)


@pytest.mark.slow
def test_what_cannot_work_is_reported(caller):
    (caller.folder / "troubled.py").write_text(TROUBLED)
    environment = {"POSTROOM_CELERY": "troubled:app", "PYTHONPATH": f"{SOURCE}:{caller.folder}"}
    doctor = caller.start("-m", "postroom", "doctor", **environment)
    consumer = caller.start("-m", "postroom", "process_queue", "--queue", "celery.celery", **environment)
    assert doctor.wait(TIMEOUT) == 1
    serious = ("broker_url is redis://", "Liveness", "reload_models", "custom Request", "greenlets", "queue all")
    for words in (*serious, "type headers", "heartbeat_sent", "Flower", "worker_prefetch_multiplier"):
        assert words in caller.log(doctor)
    assert "without task_default_priority" in caller.log(doctor)
    logged = (*serious, "heartbeat_sent", "Flower", "no effect under Postroom: worker_prefetch_multiplier")
    caller.until(lambda: all(words in caller.log(consumer) for words in logged))
    assert "secret" not in caller.log()


def application(namespace=None, **settings):
    app = Celery(broker="postroom://", set_as_current=False, fixups=[])
    app.config_from_object(SimpleNamespace(**settings), namespace=namespace)
    app.tasks.clear()  # Celery shares the tasks of other tests with every application
    return app


def add_task(app, name, **options):
    app.task(name=name, shared=False, lazy=False, **options)(receive)


def receive(**_): ...


def findings(app):
    """Returns the warnings and problems as lines."""
    new_findings = [each for each in Doctor(app).diagnose(None) if each.level != "ok"]
    return [f"{each.level}: {each.what}: {each.remedy}" for each in new_findings]


@pytest.mark.parametrize(
    ("namespace", "name"),
    [(None, "worker_state_db"), (None, "CELERYD_STATE_DB"), ("CELERY", "CELERY_WORKER_STATE_DB")],
)
def test_a_harmless_setting_is_a_warning_under_each_of_its_names(namespace, name):
    (line,) = findings(application(namespace, **{name: "secret"}))
    assert line.startswith("warning: worker_state_db is without effect, because")
    assert "secret" not in line


@pytest.mark.medium
@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "celery.concurrency.solo:TaskPool", TaskPool])
def test_defaults_and_what_is_honoured_are_not_reported(pool):
    app = application(worker_pool=pool, worker_prefetch_multiplier=4, worker_log_color=False, task_acks_late=True)
    add_task(app, "plain", acks_on_failure_or_timeout=False, Request="celery.worker.request.Request", colour="red")
    app.steps["worker"].add(type("OnlyCreated", (bootsteps.Step,), {"__init__": receive, "__module__": __name__}))
    assert findings(app) == []


def test_beats_settings_are_not_reported_if_the_project_keeps_beat():
    assert len(findings(application(beat_max_loop_interval=5))) == 1
    assert findings(application(beat_max_loop_interval=5, beat_scheduler="redbeat.RedBeatScheduler")) == []


def test_an_option_is_reported_with_its_tasks():
    app = application(task_annotations={"annotated": {"send_events": False}})
    add_task(app, "plain")
    add_task(app, "annotated")
    add_task(app, "decorated", send_events=False)
    add_task(app, "derived", base=type("Quiet", (Task,), {"send_events": False}))
    (line,) = findings(app)
    assert line.startswith("warning: the option send_events (of annotated, decorated, derived) is without effect")


@pytest.mark.parametrize("options", [{}, {"weak": False}, {"retry": True}])
def test_only_the_projects_own_receivers_are_reported(monkeypatch, options):
    monkeypatch.setattr(signals, "beat_embedded_init", Signal())
    signals.beat_embedded_init.connect(DjangoWorkerFixup.close_database)
    assert findings(application()) == []
    signals.beat_embedded_init.connect(receive, **options)
    (line,) = findings(application())
    assert "the signal beat_embedded_init" in line


@pytest.mark.medium
def test_what_a_newer_celery_adds_is_reported_as_not_known_once_it_is_used(monkeypatch):
    monkeypatch.setitem(DEFAULTS, "worker_novelty", 1)
    monkeypatch.setattr(Task, "novelty", 1, raising=False)
    monkeypatch.setattr(signals, "novel", Signal(), raising=False)
    app = application()
    add_task(app, "plain")
    assert findings(app) == []
    app.conf.worker_novelty = 2
    add_task(app, "new", novelty=2)
    signals.novel.connect(receive)
    (line,) = findings(app)
    assert line.startswith("warning: worker_novelty, the option novelty (of new), the signal novel are not known")


@pytest.mark.parametrize(
    ("setting", "name"), [("accept_content", "pickle"), ("result_accept_content", "application/x-python-serialize")]
)
def test_accepting_pickle_is_a_warning(setting, name):
    (line,) = findings(application(**{setting: ["json", name]}))
    assert line.startswith(f"warning: {setting} allows pickle")


def test_a_class_that_overrides_apply_async_is_reported_until_it_sets_outbox():
    import sqlalchemy  # noqa: F401 - only a project with transactions is warned

    app = application()
    for name, decision in (("Locking", {}), ("Immediate", {"outbox": False}), ("Harmless", {"outbox": True})):
        add_task(app, name, base=type(name, (Task,), {"apply_async": receive, "__module__": "shop", **decision}))
    (line,) = findings(app)
    assert line.startswith("warning: these task classes override apply_async or delay: shop.Locking. ")


def test_a_class_that_waits_for_the_commit_is_not_reported():
    import sqlalchemy  # noqa: F401 - only a project with transactions is warned
    from django.db import transaction

    class AfterCommit(Task):
        def apply_async(self, *args, **options):
            transaction.on_commit(lambda: Task.apply_async(self, *args, **options))

    app = application()
    add_task(app, "deferred", base=AfterCommit)
    assert findings(app) == []
    add_task(app, "locking", base=type("Locking", (AfterCommit,), {"delay": receive, "__module__": "shop"}))
    (line,) = findings(app)
    assert "override apply_async or delay: shop.Locking. " in line


def test_a_singleton_needs_a_url_of_its_own():
    class RedisBackend:  # celery-singleton is not installed, so this has the shape of its configuration
        def __init__(self): ...

        __init__.__module__ = "celery_singleton.backends.redis"

    app = application()
    for name, url in (("broken", "postroom://"), ("working", "redis://")):
        add_task(app, name, singleton_config=SimpleNamespace(backend_url=url, backend_class=RedisBackend))
    (line,) = findings(app)
    assert line.startswith("problem: celery-singleton")
    assert "raises: broken: set singleton_backend_url" in line
