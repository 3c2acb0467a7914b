"""Attempts, crashes and the time of the next attempt survive restarts and kills, for every kind of job."""

import json
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers
from postroom.brokers.base import Broker
from tests.brokers.conformance.site import Site, message
from tests.core.consumer.stage import Stage
from tests.forked import Process

OPTIONS: dict[str, dict[str, Any]] = {"plain": {}, "limited": {"limit": 1}, "ordered": {"order_by": "key"}}
HEADERS: dict[str, Headers] = {"plain": {}, "limited": {h.LIMIT_KEY: ""}, "ordered": {h.KEY: "a"}}
BACKOFF = 5.0


@pytest.fixture
def stage(site: Site, tmp_path: Path) -> Iterator[Stage]:
    if not site.other_processes:
        pytest.skip("this broker serves no other process")
    stage = Stage(tmp_path, site.url)
    stage.command = "worker"
    yield stage
    stage.end()


def start_worker(stage: Stage, queue: str, **options: Any) -> Process:
    return stage.consumer(app="tests.apps.counting", QUEUE=queue, OPTIONS=json.dumps(options))


def count_deaths_until_buried(stage: Stage, queue: str, **options: Any) -> int:
    """Starts one worker after another, as a supervisor would, until the queue has a dead letter."""
    for deaths in range(8):
        worker = start_worker(stage, queue, **options)
        stage.until(lambda worker=worker: worker.poll() is not None or stage.broker.figures(queue).dead, 60)
        if worker.poll() is None:
            return deaths
    raise AssertionError(stage.log())


@pytest.mark.medium
def test_the_latest_note_reaches_the_next_consumer(site: Site, broker: Broker, queue: str) -> None:
    broker.publish(queue, [message(kept=1, changed=True, removed=1)], 0, 30)
    dying = site.killable_consumer()
    (delivery,) = dying.take(queue, 1)
    latest: Headers = {"kept": 1, "changed": 1, "text": "é", "time": 2.5, h.GENERATION: 1}
    assert dying.note(delivery, {"kept": 1, "withdrawn": 1})
    assert dying.note(delivery, latest)
    dying.crash()
    site.skip_lease(dying)
    (again,) = site.consumer().take(queue, 1)
    assert (again.message.headers, again.returns) == (latest, 1)
    assert again.message.headers["changed"] is not True


@pytest.mark.medium
def test_a_death_counts_as_a_return_and_a_restart_does_not(site: Site, broker: Broker, queue: str) -> None:
    broker.publish(queue, [message()], 0, 30)
    for deaths in range(3):
        dying = site.killable_consumer()
        assert dying.take(queue, 1)[0].returns == deaths
        dying.crash()
        site.skip_lease(dying)
        restarting = site.consumer()
        assert restarting.take(queue, 1)[0].returns == deaths + 1
        restarting.close()


@pytest.mark.medium
def test_an_event_that_was_given_back_has_no_return_until_a_consumer_dies(
    site: Site, broker: Broker, queue: str
) -> None:
    broker.publish(queue, [message()], 0, 30)
    restarting = site.consumer()
    deliveries = restarting.take(queue, 1)
    restarting.unsubscribe(queue)
    restarting.give_back(deliveries)
    restarting.close()
    dying = site.killable_consumer()
    assert dying.take(queue, 1)[0].returns == 0
    dying.crash()
    site.skip_lease(dying)
    assert site.consumer().take(queue, 1)[0].returns == 1


def test_a_noted_start_reaches_the_next_consumer(site: Site, broker: Broker, queue: str) -> None:
    broker.publish(queue, [message(0), message(1)], 0, 30)
    consumer = site.consumer()
    assert consumer.note_starts(consumer.take(queue, 2)[:1])
    consumer.close()
    assert [h.STARTED in delivery.message.headers for delivery in site.consumer().take(queue, 2)] == [True, False]


@pytest.mark.slow
@pytest.mark.parametrize("kind", OPTIONS)
def test_a_job_that_kills_its_workers_is_buried_at_max_crashes(stage: Stage, queue: str, kind: str) -> None:
    (culprit,) = stage.publish(queue, {"do": "kill all"}, headers=HEADERS[kind])
    deaths = count_deaths_until_buried(stage, queue, max_crashes=2, backoff=[0.1], **OPTIONS[kind])
    assert deaths == 4  # Two deaths make it a suspect, and only those of a suspect count.
    (letter,) = stage.dead(queue)
    assert (letter.id, letter.headers[h.CRASHES], letter.headers[h.ATTEMPTS]) == (culprit, 2, 2)


@pytest.mark.slow
@pytest.mark.parametrize("kind", OPTIONS)
def test_attempts_and_backoff_survive_a_restart_and_a_kill(stage: Stage, queue: str, kind: str) -> None:
    options = {"max_attempts": 3, "backoff": [BACKOFF], **OPTIONS[kind]}
    stage.publish(queue, {"do": "fail"}, headers=HEADERS[kind])
    worker = start_worker(stage, queue, **options)
    stage.until(lambda: "it does not work" in stage.log(worker))
    assert stage.stop(worker) == 0
    worker = start_worker(stage, queue, **options)
    stage.until(lambda: "it does not work" in stage.log(worker))
    worker.kill()
    start_worker(stage, queue, **options)
    stage.until(lambda: stage.broker.figures(queue).dead, 60)
    starts = stage.effects("begin")
    # The kill may come before the second failure is stored, or on RabbitMQ between its retry and its acknowledgement.
    assert [start["attempt"] for start in starts] in ([1, 2, 3], [1, 2, 2, 3])
    first_starts = [min(start["at"] for start in starts if start["attempt"] == attempt) for attempt in (1, 2, 3)]
    for earlier, later in pairwise(first_starts):
        assert later - earlier > 0.75 * BACKOFF
