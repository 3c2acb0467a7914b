"""``queue_figures``."""

from collections.abc import Iterator

import pytest

from postroom import Queue, queue_figures, queue_json_publish, queue_json_publish_many
from postroom.core.runtime import runtime
from postroom.errors import BrokerError, UnknownQueue
from postroom.testing.room import Room

from .patchy_broker import PatchyBroker


@pytest.fixture(autouse=True)
def _own_queues() -> Iterator[None]:
    snapshot = runtime.swap(runtime.current().copy())
    runtime.current().registry.queues.clear()  # other test modules declare queues when they are imported
    yield
    runtime.swap(snapshot)


def test_queue_figures_counts_the_jobs_of_all_or_named_queues(postroom: Room) -> None:
    orders: Queue[int] = Queue("orders")
    Queue("unused")
    queue_json_publish_many(orders, [1, 2])
    queue_json_publish(orders, 3, delay=60)
    figures = queue_figures()
    assert (figures["orders"].ready, figures["orders"].delayed, figures["orders"].consumers) == (2, 1, 0)
    assert figures["orders"].oldest is not None
    assert (figures["unused"].ready, figures["unused"].oldest) == (0, None)
    assert list(queue_figures(orders, "unused")) == ["orders", "unused"]
    with pytest.raises(UnknownQueue, match="did you mean 'orders'"):
        queue_figures("order")


def test_a_queue_that_only_the_workers_declare_is_found(postroom: Room) -> None:
    Queue("orders")
    imported: list[object] = []
    runtime.current().registry.find_handlers_with(lambda: imported.append(Queue("mail")))
    assert list(queue_figures()) == list(queue_figures("orders")) == ["orders"]
    assert not imported
    assert queue_figures("mail")["mail"].ready == 0


def test_the_workers_name_the_queues_that_the_broker_cannot_list(
    postroom: Room, monkeypatch: pytest.MonkeyPatch
) -> None:
    Queue("orders")
    imported: list[object] = []
    runtime.current().registry.find_handlers_with(lambda: imported.append(Queue("mail")))
    monkeypatch.setattr(runtime.broker(), "lists_queues", False)
    assert list(queue_figures()) == ["mail", "orders"]


def test_a_queue_that_does_not_answer_raises_instead_of_looking_empty(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postroom.operate.health.figures.broker", lambda: PatchyBroker("memory://patchy"))
    assert queue_figures("there", "missing")["missing"].ready == 0
    with pytest.raises(BrokerError, match="no answer within 10 seconds"):
        queue_figures()
