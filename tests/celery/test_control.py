"""``app.control`` and ``inspect()``, with a real consumer."""

import socket
from unittest import mock

import pytest
from celery import Celery, chain

from postroom.extend import broker

from .caller import calling
from .published import app, record, spin

NODE = f"celery@{socket.gethostname()}"
BROKERS = [
    "sqlite",
    pytest.param("postgresql", marks=pytest.mark.postgres),
    pytest.param("rabbitmq", marks=pytest.mark.rabbitmq),
]


@pytest.fixture(params=BROKERS)
def caller(request, tmp_path):
    if request.param == "rabbitmq":
        url = request.getfixturevalue("rabbit_node").add_vhost(tmp_path.name)
    elif request.param == "postgresql":
        server = request.getfixturevalue("postgres_server")
        server.create(tmp_path.name)
        url = server.address(tmp_path.name)
    else:
        url = f"sqlite:///{tmp_path}/postroom.db"
    with calling(tmp_path, url) as its:
        yield its


@pytest.mark.medium
@pytest.mark.parametrize(
    "caller",
    [
        "sqlite",
        pytest.param("postgresql", marks=[pytest.mark.postgres, pytest.mark.slow]),
        pytest.param("rabbitmq", marks=pytest.mark.rabbitmq),
    ],
    indirect=True,
)
def test_control_commands_revoke_tasks_and_inspect_workers(caller, caplog):
    inspect = app.control.inspect()
    assert inspect.ping() is None
    app.control.revoke("", terminate=True)  # as for a model whose task was never published
    record.delay("waiting").revoke()
    record.apply_async(["far"], countdown=7 * 86400).revoke()
    stamped = record.s("stamped")
    stamped.stamp(batch="b1")
    stamped.delay()
    app.control.revoke_by_stamped_headers({"batch": ["b1", "b2"]})
    chain(record.s("first"), record.s("second")).delay().revoke()  # only the last, which has no event yet
    later = record.apply_async(["later"], countdown=3000)
    caller.command("process_queue", "--queue", "celery.celery")
    caller.until(lambda: len(caller.ran()) == 5)
    assert sorted(caller.ran()) == ["first", "revoked far", "revoked second", "revoked stamped", "revoked waiting"]

    running = spin.delay("by id")
    caller.until(lambda: "by id" in caller.ran())
    caller.until(lambda: inspect.ping() == {NODE: {"ok": "pong"}})
    assert app.control.ping(["celery@elsewhere"]) == []
    assert [(each["id"], each["name"]) for each in inspect.active()[NODE]] == [(running.id, "spin")]
    assert [each["request"]["id"] for each in inspect.scheduled()[NODE]] == [later.id]
    assert [each["name"] for each in inspect.active_queues()[NODE]] == ["celery"]
    assert {"record", "spin"} <= set(inspect.registered()[NODE])
    assert inspect.reserved() == {NODE: []}
    assert inspect.stats()[NODE]["pool"]["max-concurrency"] >= 1
    assert "does not carry out" in inspect.memdump()[NODE]["error"]
    app.control.cancel_consumer("celery")
    assert "postroom pause" in caplog.text

    running.revoke(terminate=True)
    caller.until(lambda: inspect.active() == {NODE: []})
    stamped = spin.s("by stamp")
    stamped.stamp(batch="b3")
    stamped.delay()
    caller.until(lambda: "by stamp" in caller.ran())
    app.control.revoke_by_stamped_headers({"batch": "b3"}, terminate=True)
    caller.until(lambda: inspect.active() == {NODE: []})


def test_a_command_that_cancels_a_task_revokes_it(caller, request):
    if "rabbitmq" in request.node.name:
        pytest.skip("on RabbitMQ, the result backend needs the application's database")
    waiting = record.apply_async(["waiting"], countdown=600)
    assert caller.command("cancel", "celery.celery", waiting.id, RESULT_BACKEND="postroom://").wait() == 0
    reader = Celery("reader", broker="postroom://", backend="postroom://", set_as_current=False)
    assert reader.AsyncResult(waiting.id).state == "REVOKED"


def test_revoking_a_list_looks_up_only_the_tasks_that_a_queue_has(caller):
    far = record.apply_async(["far"], countdown=7 * 86400)
    kept = record.apply_async(["kept"], countdown=7 * 86400)
    with mock.patch.object(broker(), "find", wraps=broker().find) as find:
        app.control.revoke([far.id, *(f"ended-{number}" for number in range(20))])
    assert {call.args[1] for call in find.call_args_list} <= {far.id}
    assert [task.id for _, task in broker().peek_delayed("celery.celery", 10)] == [kept.id]
