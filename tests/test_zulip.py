"""Processors that are written for Zulip, and import from ``postroom.zulip``."""

import pytest

from postroom import Queue, Retry, current_events
from postroom.base.wire import headers as h
from postroom.errors import DeclarationError, UnknownQueue
from postroom.zulip import (
    ConcreteQueueWorker,
    InterruptConsumeError,
    LoopQueueProcessingWorker,
    QueueProcessingWorker,
    assign_queue,
    queue_json_publish,
    retry_event,
)
from testbed.waiting import TIMEOUT
from tests.core.consumer.simulated import under_both_commands
from tests.project import Project, eventually

pytestmark = pytest.mark.usefixtures("own_registry")


class Idle(QueueProcessingWorker):
    def consume(self, event): ...


def test_a_processor_gets_worker_num_and_is_set_up_before_it_starts(postroom, monkeypatch, caplog):
    monkeypatch.setenv("POSTROOM_WORKER_NUM", "2")
    calls = []

    @assign_queue("links", enabled=True, is_test_queue=True)
    class Links(QueueProcessingWorker):
        def __init__(self, threaded, disable_timeout, worker_num):
            super().__init__(threaded=threaded, disable_timeout=disable_timeout, worker_num=worker_num)
            calls.append(worker_num)

        def setup(self):
            super().setup()
            calls.append("setup")

        def start(self):
            calls.append("start")
            super().start()

        def consume(self, event):
            calls.append((self.queue_name, self.MAX_CONSUME_SECONDS, event))

    queue_json_publish(queue_name="links", event={"id": 1})
    postroom.drain()
    assert calls == [2, "setup", "start", ("links", 30, {"id": 1})]
    assert not caplog.text


def test_retry_event_gives_up_after_three_retries(postroom):
    tries, abandoned = [], []

    @assign_queue("mail")
    class Mail(QueueProcessingWorker):
        def consume(self, event):
            retry_event(self.queue_name, event, abandoned.append)
            tries.append(event.get("failed_tries"))

    queue_json_publish("mail", {})
    postroom.drain()
    assert (tries, abandoned) == ([None, 1, 2, 3], [{"failed_tries": 4}])


@pytest.mark.parametrize(("error", "expected"), [(InterruptConsumeError, [2, 1]), (ValueError, [2, 1, 1, 1])])
def test_a_failed_batch_runs_again_but_an_interrupted_one_does_not(postroom, error, expected):
    sizes = []
    Queue("activity", max_attempts=1)

    @assign_queue("activity")
    class Activity(LoopQueueProcessingWorker):
        batch_size = 2
        retry_failed_batches = True

        def consume_batch(self, events):
            sizes.append(len(events))
            raise error

    for _ in range(3):
        queue_json_publish("activity", {})
    postroom.drain(raises=False)
    assert sizes == expected


class Mailer(LoopQueueProcessingWorker):
    sent: list[int]

    def consume_batch(self, events):
        for event in events:
            if event.get("is_deleted"):
                raise LookupError("no such organization")
            self.sent.append(event["to"])


def test_only_the_class_that_asks_for_it_has_its_failed_batch_run_again(postroom):
    @assign_queue("mails")
    class Buried(Mailer):
        sent = []  # noqa: RUF012

    @assign_queue("digests")
    class Halved(Mailer):
        retry_failed_batches = True
        sent = []  # noqa: RUF012

    for queue in ("mails", "digests"):
        for number in range(4):
            queue_json_publish(queue, {"to": number, "is_deleted": number == 2})
    postroom.drain(raises=False)
    assert Buried.sent == [0, 1]
    assert Halved.sent == [0, 1, 0, 1, 3]


def test_a_retry_applies_to_the_whole_batch_that_is_not_split(postroom):
    batches = []

    @assign_queue("mails")
    class Patient(LoopQueueProcessingWorker):
        def consume_batch(self, events):
            batches.append([event.attempt for event in current_events()])
            if len(batches) == 1:
                raise Retry(after=0, max_attempts=2)

    for _ in range(3):
        queue_json_publish("mails", {})
    postroom.drain(raises=False)
    first_batch, *later_batches = batches
    assert first_batch == [1, 1, 1]
    assert [attempt for batch in later_batches for attempt in batch] == [2, 2, 2]


@pytest.mark.medium
@under_both_commands
@pytest.mark.parametrize(
    ("action", "reason"),
    [
        ("fail", "it failed: ValueError: it does not work"),
        ("loop", "WorkerTimeoutError"),
        ("in C", "its executor was killed at its hard time limit"),
    ],
)
def test_a_failed_batch_becomes_dead_letters_without_running_again(simulated, action, reason):
    ids = simulated.publish("mails", {"n": 0}, {"n": 1}, {"do": action}, {"n": 3})
    simulated.consumer("--queue", "mails", app="tests.apps.zulip_batches")
    simulated.until(lambda: simulated.empty("mails"), 300)
    assert simulated.ns("sent") == [0, 1]
    letters = simulated.dead("mails")
    assert sorted(letter.id for letter in letters) == sorted(ids)
    for letter in letters:
        assert reason in h.text(letter.headers, h.REASON)
        assert action == "in C" or "in consume_batch" in h.text(letter.headers, h.TRACEBACK)


@pytest.mark.medium
@pytest.mark.parametrize("action", ["fail", "swallow anything"])
def test_an_event_that_is_marked_done_is_not_buried_with_its_batch(simulated, action):
    _, *unfinished = simulated.publish("mails", {"n": 0, "is_marked_done": True}, {"n": 1}, {"do": action})
    simulated.consumer("--queue", "mails", app="tests.apps.zulip_batches")
    simulated.until(lambda: simulated.empty("mails"), 300)
    assert simulated.ns("sent") == [0, 1]
    assert simulated.reasons("mails").keys() == set(unfinished)


@pytest.mark.medium
def test_a_crash_still_buries_only_its_culprit(simulated):
    _, culprit, _ = simulated.publish("mails", {"n": 0}, {"do": "segfault"}, {"n": 2})
    simulated.consumer("--queue", "mails", app="tests.apps.zulip_batches")
    simulated.until(lambda: simulated.empty("mails"), 300)
    assert set(simulated.ns("sent")) == {0, 2}
    assert simulated.reasons("mails").keys() == {culprit}


@pytest.mark.medium
def test_a_batch_that_a_shutdown_interrupts_is_not_buried(simulated):
    simulated.publish("mails", {"n": 0}, {"do": "loop"}, {"n": 2})
    consumer = simulated.consumer("--queue", "mails", "--grace", "0.3", app="tests.apps.zulip_batches")
    simulated.until(lambda: simulated.ns("sent"))
    assert simulated.stop(consumer) == 0
    figures = simulated.broker.figures("mails")
    assert (figures.ready, figures.dead) == (3, 0)


@pytest.mark.medium
@under_both_commands
@pytest.mark.parametrize("flags", [(), ("--processes", "2", "--threads", "3")], ids=["adaptive", "fixed"])
def test_a_handler_gets_one_event_at_a_time_in_order(simulated, flags):
    names = {queue: [f"{queue} {number}" for number in range(40)] for queue in ("function", "processor")}
    for queue in names:
        simulated.publish(queue, *({"do": "wait", "seconds": 0.5, "n": name} for name in names[queue]))
    simulated.consumer("--all", *flags, app="tests.apps.zulip_processors")
    simulated.until(lambda: len(simulated.ns()) == 80)
    for queue in names:
        begun = [effect for effect in simulated.effects("begin") if effect["n"] in names[queue]]
        ended = [effect for effect in simulated.effects("end") if effect["n"] in names[queue]]
        assert [effect["n"] for effect in begun] == names[queue]
        assert all(end["at"] <= begin["at"] for end, begin in zip(ended, begun[1:], strict=False))


def test_the_type_variable_stands_for_any_processor():
    assert ConcreteQueueWorker.__bound__ is QueueProcessingWorker


def test_each_queue_of_a_class_has_an_instance_with_its_name(postroom):
    names = []

    @assign_queue("push_shard1")
    @assign_queue("push_shard2")
    @assign_queue("push_shard3", enabled=False)
    class Push(Idle):
        def __init__(self):
            super().__init__()
            names.append(self.queue_name)

    for number in (1, 2, 3):
        queue_json_publish(f"push_shard{number}", {})
    postroom.drain()
    assert sorted(names) == ["push_shard1", "push_shard2"]


def test_what_has_no_effect_gets_a_warning(postroom, monkeypatch, caplog):
    monkeypatch.setenv("POSTROOM_WORKER_NUM", "2")

    @assign_queue("push")
    class Push(Idle):
        def __init__(self, worker_num=None):
            self.queue_name += f"_shard{worker_num}"
            self.PREFETCH = 5

        def do_consume(self, consume, events):
            super().do_consume(consume, events)

    queue_json_publish("push", {})
    postroom.drain()
    hook, option, shard = caplog.messages
    assert "Push.do_consume" in hook
    assert "self.PREFETCH = 5" in option
    assert '@assign_queue("push_shard2")' in shard


@pytest.mark.parametrize("target", [QueueProcessingWorker, LoopQueueProcessingWorker, dict, print])
def test_only_a_complete_processor_is_accepted(target):
    with pytest.raises(DeclarationError, match="must be a QueueProcessingWorker with consume"):
        assign_queue("links")(target)


def test_a_second_processor_is_reported_at_the_applications_line():
    assign_queue("links")(Idle)
    with pytest.raises(DeclarationError, match=r"test_zulip\.Idle at \S+test_zulip\.py:\d+ cannot be a second"):
        assign_queue("links")(Idle)


def test_publishing_to_a_queue_that_has_not_moved_names_the_cure(postroom):
    with pytest.raises(UnknownQueue, match=r'or else Queue\("notify_tornado"\)'):
        queue_json_publish("notify_tornado", {})
    Queue("notify_tornado")
    queue_json_publish("notify_tornado", {})
    assert postroom.published("notify_tornado") == [{}]


SLOW_PROCESSORS = """
import time
from postroom import Queue
from postroom.zulip import *

def note(*words):
    with open("notes", "a") as file:
        file.write(" ".join(map(str, words)) + "\\n")

def work_forever():
    while True:
        time.sleep(0.01)

Queue("failing", max_attempts=2, backoff=0.01)
Queue("batch", max_attempts=1)

@assign_queue("failing")
class Failing(QueueProcessingWorker):
    MAX_CONSUME_SECONDS = 0.2

    def consume(self, event):
        try:
            work_forever()
        except WorkerTimeoutError as error:
            note(error)
            raise

@assign_queue("dropping")
class Dropping(Failing):
    def consume(self, event):
        try:
            time.sleep(100)
        except Exception as error:
            note(error)

    def timer_expired(self, limit, events, signal, frame):
        note("dropping", limit, events, self.worker_num, frame.f_code.co_name)
        raise InterruptConsumeError

@assign_queue("batch")
class Batch(LoopQueueProcessingWorker):
    MAX_CONSUME_SECONDS = "0.2s"
    batch_size = 5000
    sleep_delay = 0
    retry_failed_batches = True

    def consume_batch(self, events):
        work_forever()

    def timer_expired(self, limit, events, signal, frame):
        note("batch", events)

    def stop(self):
        open("stopped", "w").close()
"""


@pytest.mark.slow
@pytest.mark.parametrize("selection", ["--all", "--queue_name={}"])
@pytest.mark.parametrize(
    ("queue", "notes", "dead"),
    [
        ("failing", ["the processor of failing is over its limit of 0.2 s"] * 2, 1),
        ("dropping", ["dropping 0.2 [{}] 2 consume"], 0),
        ("batch", ["batch [{}]"], 1),
    ],
)
def test_the_processor_decides_what_its_time_limit_does(tmp_path, selection, queue, notes, dead):
    project = Project(tmp_path, f"sqlite:///{tmp_path}/queues.db")
    (tmp_path / "shop/workers.py").write_text(SLOW_PROCESSORS)
    project.ok("publish", queue, "{}")

    def has_ended():
        figures = project.broker_figures(queue)
        return not (figures.ready or figures.in_hand or figures.delayed)

    worker = project.start("process_queue", selection.format(queue), "--worker_num=2")
    try:
        eventually(has_ended, worker)
    finally:
        worker.terminate()
        worker.communicate(timeout=TIMEOUT)
    assert (tmp_path / "notes").read_text().splitlines() == notes
    assert project.broker_figures(queue).dead == dead
    if queue == "batch":
        assert (tmp_path / "stopped").exists()
