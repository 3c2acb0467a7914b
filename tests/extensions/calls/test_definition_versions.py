"""Each enqueue states its version, and a call that states none is never upgraded by a guess."""

import time

import pytest

from postroom import Queue, Run, assign_queue, configure, flow, job, queue_json_publish, queue_json_publish_many
from postroom.base.wire import headers as h
from postroom.base.wire.codec import BadBody, to_json
from postroom.base.wire.message import Message, new_id
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import store_of
from postroom.core.queues import registry
from postroom.core.runtime.runtime import broker
from postroom.errors import DeclarationError, PostroomError
from postroom.operate.events.enqueue import kept_call
from postroom.operate.events.story import find_event_story
from testbed.waiting import TIMEOUT

pytestmark = pytest.mark.usefixtures("own_registry")


def refund_everything(arguments, version):
    return arguments | {"cents": None}


def rename_amount(arguments, version):
    arguments["cents"] = arguments.pop("amount")
    return arguments


def add_cents(arguments, version):
    return {"cents": None} | arguments


def decode(queue, payload, headers):
    event = Message("1", to_json(payload), headers, time.time())
    return registry.assignments()[queue].for_event(headers).decode(event)


@pytest.mark.parametrize("queue", [None, "payments"])
@pytest.mark.parametrize("upgrade", [refund_everything, rename_amount])
@pytest.mark.parametrize("headers", [{}, {h.VERSION: "2"}])
def test_a_call_by_name_that_fits_is_refused_if_upgrade_would_not_keep_it(queue, upgrade, headers):
    @job(queue=queue, version=2, upgrade=upgrade)
    def refund(order: int, cents: int | None) -> None: ...

    with pytest.raises(BadBody, match=r"states no version.*remote=True, version=.*postroom-version"):
        decode(queue or "refund", {"order": 17, "cents": 500}, {h.NAME: "refund"} | headers)


@pytest.mark.parametrize(
    ("upgrade", "payload", "headers", "cents"),
    [
        (refund_everything, {"order": 17, "cents": 500}, {h.VERSION: 2}, 500),
        (refund_everything, {"order": 17, "cents": 500}, {h.VERSION: 1}, None),
        (refund_everything, {"order": 17, "cents": 500}, {h.CALL: True}, None),
        (refund_everything, {"order": 17, "cents": "all"}, {}, None),
        (refund_everything, {"order": 17}, {}, None),
        (rename_amount, {"order": 17, "amount": 500}, {}, 500),
        (add_cents, {"order": 17, "cents": 500}, {}, 500),
    ],
)
def test_a_call_whose_meaning_is_clear_runs(upgrade, payload, headers, cents):
    @job(version=2, upgrade=upgrade)
    def refund(order: int, cents: int | None = None) -> None: ...

    assert {"cents": None} | decode("refund", payload, headers) == {"order": 17, "cents": cents}


def test_a_finished_call_by_name_is_not_run_again_by_a_guess(tmp_path):
    configure(broker=f"sqlite:///{tmp_path}/postroom.db")

    @job(version=2, upgrade=refund_everything)
    def refund(order: int, cents: int | None) -> None: ...

    refund.enqueue(1, None)  # This creates the broker's file.
    attempt = RecordedAttempt("refund", new_id(), time.time(), 0.1, "consumed", published=time.time())
    attempt.payload, attempt.headers = b'{"order": 17, "cents": 500}', {}
    store_of(broker()).add([attempt])
    with pytest.raises(PostroomError, match="cannot be run again: it states no version"):
        kept_call(find_event_story(broker(), "refund", attempt.id, TIMEOUT))


def test_elsewhere_no_header_means_version_1():
    @flow(version=2, upgrade=refund_everything)
    def refund(run: Run, order: int, cents: int | None) -> None: ...

    assign_queue(Queue("refunds", dict, version=2, upgrade=refund_everything))(lambda payload: None)
    for queue in ("refund", "refunds"):
        assert decode(queue, {"order": 17, "cents": 500}, {}) == {"order": 17, "cents": None}


def test_each_enqueue_through_a_declaration_states_its_version(postroom):
    @job
    def refund(order: int) -> None: ...

    @flow
    def bill(run: Run, order: int) -> None: ...

    refund.enqueue(1)
    refund.enqueue_many([(2,)])
    queue_json_publish("refund", {"order": 3})
    queue_json_publish_many(refund.queue, [{"order": 4}])
    bill.enqueue(5)
    bill.enqueue_many([6])
    queue_json_publish(Queue("known", version=1), {})
    queue_json_publish(Queue("named"), {})

    def headers_in(queue):
        return [message.headers for message in broker().peek(queue, 10)]

    assert headers_in("refund") == [{h.CALL: True}] * 2 + [{h.VERSION: 1}] * 2
    assert headers_in("bill") == [{h.VERSION: 1}] * 2
    assert headers_in("known") == [{h.VERSION: 1}]
    assert headers_in("named") == [{}]


def test_a_queue_of_another_service_may_be_named_at_each_call(postroom):
    for user in (1, 2):
        queue_json_publish(Queue("send_invite"), {"user": user})
        queue_json_publish(Queue("remind", dict, priorities=True), {"user": user})
    queue_json_publish(Queue("send_invite"), {"user": 3})

    assert postroom.published("send_invite") == [{"user": 1}, {"user": 2}, {"user": 3}]
    assert len(postroom.published("remind")) == 2
    with pytest.raises(DeclarationError, match="declared twice"):
        Queue("remind")
    assign_queue("send_invite")(lambda payload: None)
    with pytest.raises(DeclarationError, match="declared twice"):
        Queue("send_invite")
