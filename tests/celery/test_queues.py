import re

import pytest
from celery import Celery
from kombu import Queue
from kombu.common import Broadcast

from postroom import configure
from postroom.base.wire.reserved_names import celery_queue
from postroom.celery.extension import CeleryExtension
from postroom.celery.queues import declared, is_urgent, names
from postroom.core.queues.detail_rules import detail_rule_of
from postroom.core.queues.registry import assignments


def app_with(**settings) -> Celery:
    app = Celery(set_as_current=False, fixups=[])
    app.conf.update(settings)
    return app


def test_the_queues_of_settings_routes_and_tasks_are_found() -> None:
    routes = [{"a.*": {"queue": "glob"}, "b": "plain"}, [(re.compile("c"), {"queue": "pattern"})], lambda *_: None]
    app = app_with(task_routes=routes, task_queues=[Queue("listed"), Broadcast("everyone")])
    app.task(queue="own", name="d", shared=False)(app_with)
    assert set(names(app)) >= {"celery", "glob", "listed", "own", "pattern", "plain"}
    assert not [name for name in names(app) if name == "everyone" or name.startswith("bcast")]


@pytest.mark.usefixtures("own_registry")
def test_celerys_settings_say_what_the_history_keeps() -> None:
    CeleryExtension(app_with(postroom_search_by=["kwargs.order"], postroom_keep_details=True)).declare("celery.kept")
    assert declared("celery.kept").search_by == ("kwargs.order",)
    assert detail_rule_of(assignments()["celery.kept"]).level == "all"


@pytest.mark.usefixtures("own_registry")
@pytest.mark.parametrize(
    ("settings", "fields"), [({}, {"args": ["4711"], "kwargs.order": ["7"]}), ({"postroom_keep_details": False}, {})]
)
def test_the_projects_setting_applies_unless_celery_opts_out(settings, fields) -> None:
    configure(keep_details="ids")
    CeleryExtension(app_with(**settings)).declare("celery.kept")
    body = b'{"task": "export", "args": [4711, "ada"], "kwargs": {"order": 7}, "headers": {"retries": 1}}'
    assert detail_rule_of(assignments()["celery.kept"]).fields_of(body, {}) == fields


def test_any_name_makes_a_queue() -> None:
    queues = [celery_queue(name) for name in ("mail", "mail:eu", "dead", "a.stream")]
    assert queues == ["celery.mail", "celery.mail-3a-eu", "celery.--dead", "celery.a-2e-stream"]


@pytest.mark.parametrize(
    ("settings", "urgent"),
    [
        ({}, [1, 2]),
        ({"task_default_priority": 3}, [0, 1, 2]),
        ({"task_queue_max_priority": 9, "task_default_priority": 7}, [8, 9]),
        ({"task_queues": [Queue("q", queue_arguments={"x-max-priority": 9})]}, list(range(1, 10))),
    ],
)
def test_priorities_are_ordered_as_on_the_former_broker(settings: dict, urgent: list[int]) -> None:
    app = app_with(**settings)
    assert [priority for priority in range(10) if is_urgent(app, priority)] == urgent


def test_the_queue_of_an_entry_that_is_added_at_finalization_is_found() -> None:
    app = app_with(beat_schedule={})

    @app.on_after_finalize.connect
    def add(sender, **_):
        sender.add_periodic_task(60, sender.signature("report"), queue="reports")

    assert "reports" in names(app)
