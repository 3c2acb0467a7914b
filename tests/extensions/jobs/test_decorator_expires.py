"""``@job(expires=…)``: the default expiry of a job's calls."""

import asyncio
import time
from datetime import timedelta

import pytest

from postroom import Retry, flow, job, queue_json_publish
from postroom.base.wire.message import Message
from postroom.core.executor.executor import declaration_of
from postroom.errors import DeclarationError
from postroom.extend import find_assignment, send_messages

pytestmark = pytest.mark.usefixtures("own_registry")


def publish_tick(poll):
    headers = declaration_of(find_assignment("poll")).tick_headers
    assert "postroom-deadline" not in headers  # A worker uses these headers for as long as it runs.
    send_messages("poll", [Message("tick", b'{"due": "2027-03-01T07:00:00Z"}', headers, time.time())])


CALLS = {
    "enqueue": ({}, lambda poll: poll.enqueue(), 2),
    "shared": ({"queue": "polls"}, lambda poll: poll.enqueue(), 2),
    "async": ({}, lambda poll: asyncio.run(poll.aenqueue()), 2),
    "many": ({}, lambda poll: poll.enqueue_many([()]), 2),
    "name": ({}, lambda poll: queue_json_publish("poll", {}), 2),
    "delayed": ({}, lambda poll: poll.with_options(delay=86400).enqueue(), 2),
    "replaced": ({}, lambda poll: poll.with_options(expires=1000).enqueue(), 3),
    "step": ({}, lambda poll: flow("watch")(lambda run: run.step(poll)).enqueue(), 2),
    "schedule": ({"every": "1h"}, publish_tick, 2),
}


@pytest.mark.parametrize(("options", "call", "expected_runs"), CALLS.values(), ids=CALLS)
def test_a_call_is_retried_until_it_expires(postroom, options, call, expected_runs):
    runs = []

    @job(expires=timedelta(minutes=10), **options)
    def poll() -> None:
        runs.append("poll")
        raise Retry(after=400, max_attempts=5)

    call(poll)
    postroom.drain(raises=False)
    assert len(runs) == expected_runs


@pytest.mark.parametrize("expires", [0, -1, True, "5 min"])
def test_a_wrong_value_is_refused(expires):
    with pytest.raises(DeclarationError, match=r"'poll': expires is .*; give seconds"):
        job("poll", expires=expires)(lambda: None)


@pytest.mark.parametrize("way", ["enqueue", "schedule"])
@pytest.mark.parametrize(("expires", "expected_steps"), [(1e-6, []), (600, ["first", "second"])])
def test_a_flow_expires_only_before_it_begins(postroom, way, expires, expected_steps):
    options, call, _ = CALLS[way]
    steps = []

    def note(step: str) -> None:
        steps.append(step)

    @flow(expires=expires, **options)
    def poll(run) -> None:
        run.step(note, "first")
        run.sleep(1200)
        run.step(note, "second")

    call(poll)
    postroom.drain(raises=False)
    assert steps == expected_steps
