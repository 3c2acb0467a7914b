"""With ``once=True``, an event that is delivered twice takes effect once. These tests use real processes."""

import contextlib
import re
from collections import Counter

import pika
import pytest

from postroom.brokers.connect import connect
from testbed.rabbit import RabbitNode
from testbed.waiting import TIMEOUT, eventually
from tests.django.inbox_project import Shop, migrated_ledger, on, shop, unmigrated

__all__ = ["migrated_ledger", "shop", "unmigrated"]


@pytest.mark.slow
@on("sqlite", "postgres", "mariadb")
def test_each_event_has_one_effect_whatever_interrupts_it(shop: Shop) -> None:
    shop.migrate("other")
    shop.insert_expired_rows("a", "b")
    twice = [("A-1", 1, "ok"), ("a-1", 2, "ok"), ("á-1", 3, "ok"), ("A-2", 4, "retry"), ("A-3", 5, "fail")]
    shop.publish("deposits", *twice, ("A-4", 6, "bury"), ("A-6", 8, "swallow"), *twice)
    shop.publish("hurried", ("A-1", 7, "late"))
    shop.publish("abroad", *[("A-1", 11, "ok")] * 3, ("A-2", 12, "fail"))
    batch = [(f"B-{number}", number, "never" if number == 30 else "ok") for number in range(21, 35)]
    shop.publish("statements", *batch, *batch[:3], ("A-1", 35, "ok"))
    shop.consumer("deposits", "hurried", "statements", "abroad")
    # The duplicate waits until the first run's time limit has rolled it back, so it needs a longer limit itself.
    eventually(lambda: shop.runs()["late 7"], shop.log)
    shop.publish("hurried", ("A-1", 7, "late"), timeout=TIMEOUT)
    shop.wait_until_empty("deposits", "hurried", "statements", "abroad")
    shop.manage("postroom", "dead", "requeue", "deposits", "A-4")
    shop.wait_until_empty("deposits")
    eventually(lambda: shop.inbox_ids("long ago") == [])
    shop.stop()
    assert shop.entries() == dict.fromkeys([1, 2, 3, 4, 5, 6, 7, *range(21, 30), *range(31, 36)], 1)
    assert shop.entries_in_other_database() == {11: 1, 12: 1}
    runs = shop.runs()
    assert [runs["ok 1"], runs["ok 2"], runs["ok 3"], runs["ok 11"], runs["late 7"]] == [1, 1, 1, 1, 2]
    assert [shop.broker.figures(queue).dead for queue in ("deposits", "statements")] == [1, 1]
    assert "is rolled back already" in shop.log()
    # A traceback has the worker's lines, and none of those around it.
    assert re.search(r'ledger/workers\.py", line \d+, in ', shop.log())
    assert not re.search(r'django/inbox\.py", line \d+, in ', shop.log())


@pytest.mark.slow
@on("sqlite", "postgres", "mariadb")
def test_an_event_that_waits_is_cancelled(shop: Shop) -> None:
    """By a process that has not imported the workers, such as a web server."""

    def cancel(event: str) -> str:
        code = f"from postroom import cancel_event; print(cancel_event('deposits', '{event}'))"
        return shop.manage("shell", "-c", code).splitlines()[-1]

    shop.publish("deposits", ("A", 1, "ok"), ("B", 2, "ok"))
    assert cancel("A") == "True"
    shop.consumer("deposits")
    shop.wait_until_empty("deposits")
    assert shop.entries() == {2: 1}
    assert cancel("B") == "False"


@pytest.mark.medium
@on("sqlite", "postgres", "mariadb")
def test_a_delayed_event_is_cancelled_in_the_transaction_that_publishes_it(shop: Shop) -> None:
    script = """
from django.db import transaction
from postroom import cancel_event, queue_json_publish
with transaction.atomic():
    event = queue_json_publish("deposits", {"number": 1, "do": "ok"}, delay=3600)
    print(cancel_event("deposits", event), cancel_event("deposits", event))
"""
    assert shop.manage("shell", "-c", script).splitlines()[-1] == "True True"
    assert shop.broker.peek_delayed("deposits", 9) == []


@pytest.mark.slow
@on("sqlite", "postgres", "mariadb")
def test_a_delayed_event_is_rescheduled_after_either_kind_of_cancellation(shop: Shop) -> None:
    script = """
from django.db import transaction
from postroom import cancel_event, queue_json_publish
for event, number, running in [("A", 10, True), ("B", 20, False)]:
    queue_json_publish("deposits", {"number": number, "do": "ok"}, event_id=event, delay=3600)
    with transaction.atomic():
        cancel_event("deposits", event, running=running)
        queue_json_publish("deposits", {"number": number + 1, "do": "ok"}, event_id=event)
"""
    shop.manage("shell", "-c", script)
    shop.consumer("deposits")
    shop.wait_until_empty("deposits")
    assert shop.entries() == {11: 1, 21: 1}


@pytest.mark.slow
@on("sqlite", "postgres", "mariadb")
def test_a_kill_between_commit_and_acknowledgement_repeats_no_effect(shop: Shop) -> None:
    shop.publish("deposits", ("A", 1, "die"))
    assert shop.consumer("deposits").wait(TIMEOUT) < 0
    assert shop.runs()["die 1"] == 1
    shop.publish("deposits", ("B", 2, "ok"))
    shop.consumer("deposits")
    shop.wait_until_empty("deposits")
    assert (shop.entries(), shop.runs()) == ({1: 1, 2: 1}, Counter(["die 1", "ok 2"]))


@pytest.mark.slow
@on("sqlite", "postgres", "mariadb")
def test_a_kill_after_the_handlers_own_commit_runs_it_again(shop: Shop) -> None:
    shop.publish("deposits", ("A", 1, "commit and die"))
    assert shop.consumer("deposits").wait(TIMEOUT) < 0
    shop.consumer("deposits")
    shop.wait_until_empty("deposits")
    assert (shop.runs()["commit and die 1"], shop.inbox_ids("deposits")) == (2, ["A"])


@pytest.mark.slow
@on("sqlite")
def test_without_the_table_it_waits_and_says_what_to_do(unmigrated: Shop) -> None:
    shop = unmigrated
    shop.migrate("other")
    shop.publish("statements", ("A", 1, "ok"))
    shop.publish("abroad", ("B", 2, "ok"))
    consumer = shop.consumer("statements", "abroad")  # of one executor
    shop.wait_until_empty("abroad")
    assert shop.entries_in_other_database() == {2: 1}
    eventually(lambda: "run manage.py migrate --database default" in shop.log())
    assert "abroad cannot start" not in shop.log()
    shop.migrate()
    shop.wait_until_empty("statements")
    assert consumer.poll() is None
    assert shop.entries() == {1: 1}


@pytest.mark.slow
@on("sqlite")
@pytest.mark.rabbitmq
def test_a_foreign_event_without_an_id_gets_one_before_it_runs(shop: Shop, rabbit_node: RabbitNode) -> None:
    shop.broker = connect(rabbit_node.url)
    shop.env["POSTROOM_BROKER"] = rabbit_node.url
    shop.broker.declare("deposits")
    with contextlib.closing(pika.BlockingConnection(pika.URLParameters(rabbit_node.url))) as connection:
        channel = connection.channel()
        channel.confirm_delivery()  # RabbitMQ may lose what is on its way when an unconfirmed channel is closed
        channel.basic_publish("postroom", "deposits", b'{"number": 1, "do": "die"}')
        assert shop.consumer("deposits").wait(TIMEOUT) < 0
        assert shop.runs()["die 1"] == 1
        for _ in range(2):  # two, though they look the same
            channel.basic_publish("postroom", "deposits", b'{"number": 2}')
    shop.consumer("deposits")
    eventually(lambda: shop.entries() == {1: 1, 2: 2}, lambda: f"{shop.entries()}\n{shop.log()}")
    shop.wait_until_empty("deposits")
    shop.stop()
    assert shop.broker.figures("deposits").ready == 0
    assert (shop.entries(), shop.runs()) == ({1: 1, 2: 2}, Counter(["die 1", "ok 2", "ok 2"]))
