"""A request and its reply, from one process through a broker to a worker and back."""

import asyncio
import gc
import os
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pika
import pytest

from postroom import Queue, aqueue_json_request, queue_json_publish, queue_json_request
from postroom.base.wire import headers as h
from postroom.core.runtime import runtime
from postroom.core.runtime.runtime import override
from postroom.errors import NoReply, PostroomError, RequestFailed, WrongPayload
from testbed.rabbit import RabbitNode
from testbed.waiting import TIMEOUT
from tests import long_runs
from tests.core.consumer.stage import Stage, children
from tests.forked import Process

QUEUES = ("asks", "asks_class", "asks_async", "asks_batch", "asks_on")
APP = "tests.apps.answers"


@pytest.fixture(params=["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def stage(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Stage]:
    """A stage on each broker, which is this process's own too."""
    url = f"sqlite:///{tmp_path}/postroom.db"
    if request.param == "rabbitmq":
        node: RabbitNode = request.getfixturevalue("rabbit_node")
        url = node.url
        node.wait_for_declarations()
        with pika.BlockingConnection(pika.URLParameters(url)) as connection:
            channel = connection.channel()
            for name in QUEUES:
                channel.queue_delete(name)
                channel.queue_delete(f"{name}.dead")
    snapshot = runtime.swap(runtime.current().copy())
    for name in QUEUES:
        Queue(name, dict[str, Any], max_bytes=10_000)
    override(broker=url)
    stage = Stage(tmp_path, url)
    yield stage
    override(broker=None)
    runtime.swap(snapshot)
    stage.end()


def consumer(stage: Stage, *queues: str) -> Process:
    flags = [word for queue in queues or ("asks",) for word in ("--queue", queue)]
    return stage.consumer(*flags, app=APP)


def ask(do: str, queue: str = "asks", timeout: float = TIMEOUT, **more: Any) -> Any:
    return queue_json_request(queue, {"do": do, **more}, timeout=timeout)


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["sqlite"], indirect=True)
def test_each_kind_of_handler_replies_with_its_return_value(stage: Stage) -> None:
    consumer(stage, "asks", "asks_class", "asks_async", "asks_on")
    assert ask("user") == {"name": "Ada", "visits": 1}
    assert sorted(ask("set")) == [1, 2]
    assert ask("nothing") is None
    assert queue_json_request("asks_class", {"n": 1}, headers={"tenant": "ada"}) == {"n": 1, "by": "class"}
    assert queue_json_request("asks_async", {"n": 2}) == {"n": 2, "by": "task"}
    assert queue_json_request("asks_on", {"n": 3}) == {"n": 3, "by": "class"}
    stage.until(lambda: stage.empty("asks"))


@pytest.mark.medium
def test_an_error_is_the_reply_by_name_and_nothing_is_tried_again(stage: Stage) -> None:
    consumer(stage, "asks", "asks_async", "asks_batch")
    for do, error, text in (
        ("unknown user", "tests.apps.answers.NoSuchUser", "no user 7: nobody"),
        ("fail", "ValueError", "it does not work"),
        ("silent", "tests.apps.acts.Silent", "(its text cannot be read: RuntimeError)"),
        ("drop", "Drop", "not wanted"),
        ("sys.exit", "SystemExit", "4"),
    ):
        with pytest.raises(RequestFailed) as raised:
            ask(do)
        assert (raised.value.error, raised.value.text) == (error, text)
        assert str(raised.value) == f"the handler of queue 'asks' raised {error}: {text}"
    with pytest.raises(RequestFailed, match=r"raised tests\.apps\.answers\.NoSuchUser$"):
        ask("fail", "asks_async")
    with pytest.raises(
        RequestFailed, match="'asks_batch' has a batch handler, which returns no results for requests"
    ):
        ask("ok", "asks_batch")
    stage.until(lambda: stage.empty("asks") and stage.empty("asks_async") and stage.empty("asks_batch"))
    assert len(stage.ns("begin")) == 5
    assert stage.dead("asks") == []
    assert stage.effects("batch") == []


@pytest.mark.medium
def test_an_unserialisable_or_oversized_result_fails_the_request(stage: Stage) -> None:
    consumer(stage)
    for do, said in (
        (
            "object",
            "the result is not JSON (there is no JSON for object): return ids, or text and numbers",
        ),
        ("nan", "the result has NaN or infinity, which JSON cannot carry"),
        ("large", "the result is 1048578 bytes as JSON, and the limit is 1048576: return a reference to it"),
    ):
        with pytest.raises(RequestFailed) as raised:
            ask(do)
        assert raised.value.error == "WrongReply"
        assert raised.value.text == said


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["sqlite"], indirect=True)
def test_the_caller_learns_that_its_request_was_buried(stage: Stage) -> None:
    consumer(stage)
    with pytest.raises(RequestFailed) as raised:
        ask("bury")
    assert (raised.value.error, raised.value.text) == ("Bury", "nobody can mend this")
    with pytest.raises(RequestFailed) as raised:
        ask("segfault")
    assert raised.value.error == "Crashed"
    assert "it killed 2 executors; the last was killed by signal SIGSEGV" in raised.value.text
    with pytest.raises(RequestFailed) as raised:
        ask("ok", text="x" * 2000)
    assert (raised.value.error, raised.value.text) == ("TooLarge", "it is 2021 bytes, the queue's max_bytes is 1000")
    stage.until(lambda: len(stage.dead("asks")) == 3)
    assert not any(h.REPLY_TO in letter.headers or h.DEADLINE in letter.headers for letter in stage.dead("asks"))


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["sqlite"], indirect=True)
def test_a_request_whose_handler_ignores_the_time_limit_fails_as_crashed(stage: Stage) -> None:
    stage.consumer("--queue", "asks", "--kill-after", "1", app=APP)
    with pytest.raises(RequestFailed) as raised:
        ask("swallow")
    assert raised.value.error == "Crashed"


@pytest.mark.medium
def test_a_request_that_raises_retry_runs_again_until_its_deadline(stage: Stage) -> None:
    consumer(stage)
    assert ask("snooze") == {"do": "snooze"}
    with pytest.raises(RequestFailed) as raised:
        ask("later", after=60)
    assert (raised.value.error, raised.value.text) == ("Retry", "not yet")
    stage.until(lambda: stage.empty("asks"))


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["sqlite"], indirect=True)
def test_a_soft_time_limit_is_an_error(stage: Stage) -> None:
    consumer(stage)
    with pytest.raises(RequestFailed, match="raised TimeLimitReached: over its limit of 2 s"):
        ask("slow", seconds=10)


@pytest.mark.slow
def test_an_unanswered_request_times_out_and_never_starts(stage: Stage) -> None:
    """Nobody consumes. When somebody does, it is not begun: nobody waits."""
    queue_json_publish("asks", {"n": "event"})  # first, because the timeouts leave no time to create the queue
    started = time.monotonic()
    with pytest.raises(NoReply, match=r"no reply within 2 s to the request .* of queue 'asks', which may have run"):
        ask("ok", timeout=2, n="late")
    assert 2 <= time.monotonic() - started < 7
    with pytest.raises(TimeoutError):
        asyncio.run(aqueue_json_request("asks", {"n": "late"}, timeout=2))
    consumer(stage)
    stage.until(lambda: stage.ns("begin") == ["event"] and stage.empty("asks"))
    assert stage.dead("asks") == []


@pytest.mark.medium
def test_a_late_reply_is_dropped(stage: Stage) -> None:
    consumer(stage)
    ask("ok")
    with pytest.raises(NoReply):
        ask("gate", timeout=0.3, n="late")
    stage.open_gate()
    stage.until(lambda: "late" in stage.ns("begin") and stage.empty("asks"))
    assert ask("ok", n="next") == {"do": "ok", "n": "next"}


@pytest.mark.medium
@pytest.mark.parametrize("stage", ["sqlite"], indirect=True)
def test_an_ordinary_event_gets_no_reply_and_may_return_what_it_likes(stage: Stage) -> None:
    queue_json_publish("asks", {"do": "object", "n": 1})
    (bad,) = stage.publish("asks", {"do": "fail"})
    consumer(stage)
    stage.until(lambda: stage.dead("asks"))
    assert stage.reasons("asks").keys() == {bad}


@pytest.mark.slow
def test_a_request_waits_while_the_workers_are_restarted(stage: Stage) -> None:
    first = consumer(stage)
    answers: list[Any] = []
    asking = [threading.Thread(target=lambda n=n: answers.append(ask("wait", seconds=0.05, n=n))) for n in range(30)]
    for thread in asking:
        thread.start()
    stage.until(lambda: len(answers) > 3)
    first.send_signal(signal.SIGTERM)
    consumer(stage)
    for thread in asking:
        thread.join(TIMEOUT)
    assert sorted(answer["n"] for answer in answers) == list(range(30))
    assert first.wait(TIMEOUT) == 0


@pytest.mark.medium
def test_a_request_is_answered_after_an_idle_executor_was_killed(stage: Stage) -> None:
    process = consumer(stage)
    ask("ok")
    (executor,) = children(process.pid)
    os.kill(executor, signal.SIGKILL)
    assert ask("ok", n=2) == {"do": "ok", "n": 2}


@pytest.mark.medium
@pytest.mark.parametrize("count", [long_runs.size(300, 2000)])
def test_concurrent_async_requests_use_bounded_threads_and_memory(stage: Stage, count: int) -> None:
    """One connection, a few threads for all, bounded memory."""
    consumer(stage, "asks_async")
    queue_json_request("asks_async", {})
    already = set(threading.enumerate())
    started: set[threading.Thread] = set()

    async def watch() -> None:
        while True:
            started.update(threading.enumerate())
            await asyncio.sleep(0.01)

    async def all_of_them() -> list[Any]:
        watching = asyncio.create_task(watch())
        asked = [aqueue_json_request("asks_async", {"n": n}, timeout=60) for n in range(count)]
        replies = await asyncio.gather(*asked)
        watching.cancel()
        return replies

    before = memory()
    replies = asyncio.run(all_of_them())
    assert [reply["n"] for reply in replies] == list(range(count))
    names = [thread.name for thread in started - already if not thread.name.startswith("asyncio_")]
    assert len(names) <= 2, names  # A service thread of the process may start at any time.
    gc.collect()
    assert memory() - before < 60_000_000


def memory() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


@pytest.mark.parametrize("stage", ["sqlite"], indirect=True)
def test_a_sync_request_is_refused_on_a_running_loop(stage: Stage) -> None:
    async def wrong() -> None:
        queue_json_request("asks", {})

    with pytest.raises(PostroomError, match="await aqueue_json_request instead"):
        asyncio.run(wrong())


@pytest.mark.parametrize("timeout", [0, -1, float("nan"), 86_401])
@pytest.mark.parametrize("stage", ["sqlite"], indirect=True)
def test_an_invalid_request_is_refused_before_it_is_sent(stage: Stage, timeout: float) -> None:
    with pytest.raises(PostroomError, match=r"give seconds or a duration .*, more than 0, up to a day"):
        queue_json_request("asks", {}, timeout=timeout)
    with pytest.raises(WrongPayload):
        queue_json_request("asks", 7)
    with pytest.raises(PostroomError, match="are taken"):
        queue_json_request("asks", {}, headers={h.REPLY_TO: "me"})


@pytest.mark.medium
def test_cancelling_an_async_request_does_not_affect_later_ones(stage: Stage) -> None:
    consumer(stage, "asks_async")

    async def cancel() -> None:
        task = asyncio.create_task(aqueue_json_request("asks_async", {"seconds": 30}))
        await aqueue_json_request("asks_async", {})
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(cancel())
    assert queue_json_request("asks_async", {"n": 1}) == {"n": 1, "by": "task"}


KILLED = """
import sys
from postroom import Queue, configure, queue_json_request
configure(broker=sys.argv[1])
Queue("asks")
queue_json_request("asks", {"do": "gate"}, timeout=float(sys.argv[2]))
"""


@pytest.mark.slow
def test_a_caller_that_is_killed_leaves_nothing_behind(stage: Stage, request: pytest.FixtureRequest) -> None:
    consumer(stage)
    ask("ok")
    node = request.getfixturevalue("rabbit_node") if stage.url.startswith("amqp") else None
    before = queues(node) if node else ""
    caller = subprocess.Popen([sys.executable, "-c", KILLED, stage.url, "6"])
    stage.until(lambda: len(stage.ns("begin")) == 2)
    caller.kill()
    caller.wait()
    stage.open_gate()
    stage.until(lambda: stage.empty("asks"))
    assert ask("ok", n=3) == {"do": "ok", "n": 3}
    if node:
        assert queues(node) == before
        return
    database = sqlite3.connect(stage.url.removeprefix("sqlite:///"))
    assert database.execute("SELECT count(*) FROM replies").fetchall() == [(1,)]
    stage.until(lambda: database.execute("SELECT count(*) FROM replies").fetchall() == [(0,)])
    database.close()


def queues(node: RabbitNode) -> str:
    return node.evaluate("lists:sort(rabbit_amqqueue:list_names())")
