"""Django's setting ``KEEP_DETAILS`` applies to tasks, and to no bundled queue."""

import msgspec
import pytest

from postroom.core.queues import registry
from postroom.core.queues.detail_rules import detail_rules_of
from postroom.processors.tasks.calls import TaskCall


def test_tasks_keep_details_and_the_bundled_queues_do_not(settings, postroom):
    settings.POSTROOM = {**settings.POSTROOM, "KEEP_DETAILS": "all"}
    postroom.drain()
    rules = {name: detail_rules_of(assignment) for name, assignment in registry.assignments().items()}
    for queue in ("email", "email_bulk", "inbound_mail", "inbound_mail_parsed", "push", "errors", "user_activity"):
        assert rules[queue] == {}
    body = msgspec.json.encode(TaskCall("shop.export", [4711, "ada"], {"order": 7}, priority=5))
    assert rules["tasks.default"][""].fields_of(body, {}) == {"args": ["4711"], "kwargs.order": ["7"]}


@pytest.mark.parametrize(
    ("args", "kwargs", "expected"),
    [([4711], {"order": 7}, True), ([], {}, True), ([4711, "ada"], {}, False), ([], {"name": "ada"}, False)],
)
def test_a_task_with_only_ids_is_kept_whole(settings, postroom, args, kwargs, expected):
    settings.POSTROOM = {**settings.POSTROOM, "KEEP_DETAILS": "ids"}
    postroom.drain()
    rule = detail_rules_of(registry.assignments()["tasks.default"])[""]
    payload = msgspec.to_builtins(TaskCall("shop.export", args, kwargs))
    assert rule.has_only_ids(payload, {}) is expected
    assert not rule.has_only_ids(payload | {"headers": {"user": "ada"}}, {})
