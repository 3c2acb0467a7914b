"""``@flow`` takes arguments and options as ``@job`` does."""

import json
import time
from datetime import date

import pytest

from postroom import Queue, Run, flow, notify_flow, queue_json_publish
from postroom.base.wire.message import Message, new_id
from postroom.core.publish.messages import content_of_json
from postroom.core.runtime.runtime import current
from postroom.errors import DeclarationError, JobFailed, WrongPayload
from postroom.extend import send_messages
from tests.extensions.flows.conftest import own_runtime, reset_effects  # noqa: F401
from tests.extensions.flows.effects import do, effects


def redeploy(function, **options):
    registry = current().registry
    for name in [name for name in registry.queues if name.startswith("sell")]:
        del registry.queues[name], registry.assignments[name]
    return flow("sell", **options)(function)


def one(run: Run, order: int):
    run.wait_for("go")
    return [order]


def two(run: Run, order: int, express: bool = False):
    run.wait_for("go")
    return [order, express]


def test_typed_json_may_name_the_only_parameter_unless_it_fits_as_the_argument(postroom):
    @flow
    def sell(run: Run, order: int): ...

    @flow
    def store(run: Run, order: dict[str, int]): ...

    def body(queue, data):
        return content_of_json(current().registry.queues[queue], data).body

    assert body("sell", {"order": 7}) == body("sell", 7) == b"7"
    assert body("store", {"order": 7}) == body("store", {"order": {"order": 7}}) == b'{"order":7}'
    for wrong in ({"order": "seven"}, {"ordre": 7}):
        with pytest.raises(WrongPayload):
            body("sell", wrong)


def test_several_arguments_have_their_types_and_survive_a_restart(postroom):
    @flow
    def remind(run: Run, user: int, day: date, *, times: int = 2) -> str:
        run.step(do, f"{user} {day:%d.%m.}")
        if times > 1:
            run.restart(user, day=day, times=times - 1)
        return "done"

    ids = [remind.enqueue(1, date(2027, 3, 1)), *remind.enqueue_many([(2, date(2027, 3, 2))])]
    ids.append(queue_json_publish("remind", {"user": 3, "day": "2027-03-03", "times": 1}))
    assert [remind.result(flow_id) for flow_id in ids] == ["done"] * 3
    assert sorted(effects) == ["1 01.03.", "1 01.03.", "2 02.03.", "2 02.03.", "3 03.03."]
    with pytest.raises(WrongPayload, match=r"flow 'remind' takes \(user, day, times\): missing"):
        remind.enqueue(1)


def test_a_deploy_adds_a_second_parameter_while_a_flow_waits(postroom):
    flow_id = redeploy(one).enqueue(7)
    postroom.drain()
    sell = redeploy(two)
    notify_flow(sell, flow_id, "go")
    assert sell.result(flow_id) == [7, False]


def test_old_code_runs_a_call_of_new_code_only_if_it_fits(postroom):
    fitting, other = redeploy(two).enqueue_many([(7,), (7, True)])
    sell = redeploy(one)
    notify_flow(sell, fitting, "go")
    assert sell.result(fitting) == [7]
    with pytest.raises(JobFailed, match="has no parameter 'express'"):
        sell.result(other)


def test_a_flow_passes_its_options_to_its_queue(postroom):
    @flow(name="orders", max_attempts=2, limit=1, limit_by="customer", search_by="customer", rate="5/s")
    def sell(run: Run, customer: int) -> None:
        run.step(lambda: do("tried") / 0)

    sell.enqueue(7)
    assert postroom.drain(raises=False).buried == 1
    assert effects == ["tried"] * 2
    assert (sell.queue.name, sell.queue.search_by, sell.queue.counted_by.key(7)) == ("orders", (".",), "7")


@pytest.mark.parametrize(
    ("options", "error"),
    [
        (lambda: {"order_by": "order"}, "cannot have order_by or unique_by"),
        (lambda: {"unique_by": "order"}, r"with_options\(job_id=…\)"),
        (lambda: {"queue": Queue("orders"), "max_attempts": 2}, "is given a Queue and also max_attempts"),
        (lambda: {"limit": 1, "limit_by": "ordre"}, "did you mean 'order'"),
    ],
)
def test_options_that_make_no_sense_are_refused(options, error):
    with pytest.raises(DeclarationError, match=error):
        flow(**options())(two)


def publish_by_name(name, payload):
    """Publishes as another service does, which has only the queue's name."""
    message = Message(new_id(), json.dumps(payload).encode(), {}, time.time())
    send_messages(name, [message], outbox=False)
    return message.id


def test_another_service_may_name_the_only_parameter(postroom):
    @flow
    def bill(run: Run, account: int) -> int:
        run.sleep(1)
        return account

    assert [bill.result(publish_by_name("bill", payload)) for payload in ({"account": 1}, 2)] == [1, 2]


def test_a_value_that_may_be_the_argument_or_a_call_is_never_guessed(postroom):
    @flow
    def store(run: Run, data: dict) -> dict:
        run.step(do, "stored")
        return data

    wrapped = {"data": {"size": 1}}
    with pytest.raises(JobFailed, match="may be its argument 'data' itself, or a call"):
        store.result(publish_by_name("store", wrapped))
    assert not effects
    with pytest.raises(WrongPayload, match="may be its argument"):
        store.enqueue_many([wrapped])
    with pytest.raises(WrongPayload, match="may be its argument"):
        content_of_json(store.queue, wrapped)

    assert store.result(publish_by_name("store", {"size": 1})) == {"size": 1}
    assert store.result(publish_by_name("store", {"data": 1})) == {"data": 1}
    assert store.result(store.enqueue(wrapped)) == store.result(*store.enqueue_many([(wrapped,)])) == wrapped


def test_an_argument_that_looks_like_a_call_reaches_a_child_and_survives_a_restart(postroom):
    @flow
    def unpack(run: Run, data: dict) -> dict:
        if "data" in data["data"]:
            run.restart(data["data"])
        return data

    @flow
    def parent(run: Run) -> dict:
        return run.step(unpack, {"data": {"data": {}}})

    assert parent.result(parent.enqueue()) == {"data": {}}


def test_the_payload_of_a_flows_own_queue_is_its_argument(postroom):
    queue = Queue("store", dict)

    @flow(queue)
    def store(run: Run, data: dict) -> dict:
        return data

    assert store.result(queue_json_publish(queue, {"data": {}})) == {"data": {}}


def test_a_flow_that_has_begun_keeps_an_argument_that_looks_like_a_call(postroom):
    def before(run: Run, payload: dict):
        run.wait_for("go")

    def after(run: Run, data: dict):
        run.wait_for("go")
        return data

    redeploy(before)
    flow_id = publish_by_name("sell", {"data": {}})
    postroom.drain()
    sell = redeploy(after)
    notify_flow(sell, flow_id, "go")
    assert sell.result(flow_id) == {"data": {}}
