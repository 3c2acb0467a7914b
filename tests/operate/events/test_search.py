"""Finding events, and acting on exactly those."""

import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from postroom import Bury, job
from postroom.base.wire import headers as h
from postroom.base.wire.message import Headers, Message, new_id
from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.brokers.segments import GapRow
from postroom.cli.main import main
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import store_of
from postroom.extensions.results.results import require_results
from postroom.extensions.results.states import ResultState
from postroom.operate.events import actions
from postroom.operate.events.query import SearchQuery
from postroom.operate.events.search import search_events
from postroom.operate.events.story import event_story
from postroom.operate.events.words import hit_phase
from testbed.waiting import TIMEOUT
from tests.project import Project, eventually

APPLICATION = """
import logging, os, time
from postroom import Bury, Queue, assign_queue, queue_json_publish

orders = Queue("{orders}", dict, search_by=["order"], keep_details=True, backoff=3600)
mails = Queue("{mails}", dict)

@assign_queue(orders)
def work(event: dict) -> None:
    logging.getLogger("shop").warning("working on %s", event["order"])
    if event["do"] == "mail":
        queue_json_publish(mails, {{"for": event["order"]}}, event_id="the-mail")
    if event["do"] == "bury":
        raise Bury("sold out")
    while event["do"] == "hang" and not os.path.exists("go"):
        open("hangs", "w").close()
        time.sleep(0.02)
"""


@pytest.fixture
def broker(tmp_path: Path, own_registry: None) -> Iterator[Broker]:
    own_broker = connect(f"sqlite:///{tmp_path}/postroom.db")
    yield own_broker
    own_broker.close()


def event(payload: object, headers: Headers | None = None) -> Message:
    return Message(new_id(), json.dumps(payload).encode(), headers or {}, time.time())


@pytest.mark.slow
def test_an_order_is_found_in_every_state_and_its_event_tells_its_story(project: Project, request) -> None:
    if project.broker.startswith("amqp"):  # the history and the delayed events of other tests would be found too
        project.broker = project.environment["POSTROOM_BROKER"] = request.getfixturevalue("rabbit_vhost")
    orders, mails = project.invites, project.idle
    (project.folder / "shop" / "queues.py").write_text(APPLICATION.format(orders=orders, mails=mails))
    (project.folder / "shop" / "workers.py").write_text("")
    broker = connect(project.broker)
    shows_events = broker.shows_events
    events = [event({"order": 4711, "do": do}) for do in ("mail", "bury", "hang")]
    broker.publish(orders, [event({"order": 47110, "do": "bury"}), *events], 0, TIMEOUT)
    broker.publish(orders, [event({"order": 4711, "do": "later"})], 3600, TIMEOUT)
    broker.close()

    def found(text: str) -> list[tuple[str, str]]:
        lines = project.command("search", text, "--json").out.splitlines()
        return sorted((hit["state"], hit["queue"]) for hit in map(json.loads, lines))

    everywhere = [("dead", orders), ("delayed", orders), ("finished", orders), ("ready", mails)]
    consumer = project.start("process_queue", "--queue", orders)
    try:
        eventually((project.folder / "hangs").exists, consumer)
        eventually(lambda: found(events[2].id) == [("running", orders)], consumer)
        eventually(lambda: found("4711") == everywhere + [("running", orders)] * shows_events, consumer)
    finally:
        (project.folder / "go").touch()
        consumer.terminate()
        consumer.communicate(timeout=TIMEOUT)
    report = json.loads(project.ok("job", events[0].id, "--json"))
    assert [each["outcome"] for each in report["attempts"]] == ["consumed"]
    if shows_events:
        assert [each["id"] for each in report["children"]] == ["the-mail"]
        assert report["payload"] == {"order": 4711, "do": "mail"}
        assert "working on 4711" in project.ok("job", orders, events[0].id)
    assert f"enqueued by  {orders} {events[0].id}" in project.ok("job", mails, "the-m")
    nothing = project.ok("search", "4712")
    assert "no job matches, but the search was incomplete" in nothing
    assert "may be missing, because" in nothing

    assert "add --yes" in project.command("search", "4711", "--drop").err
    assert f"1 job of {orders} dropped" in project.ok("search", "order=4711", "--drop", "--yes", "--reason", "a test")
    assert f"1 job of {orders} cancelled" in project.ok("search", "do=later", "--cancel", "--yes")
    assert f"1 job of {orders} retried" in project.ok("search", "47110", "--retry", "--yes")
    log = project.ok("audit", orders)
    assert "a test" in log
    assert "4711" not in log


@pytest.mark.parametrize("action", actions.SEARCH_ACTIONS)
def test_an_action_leaves_alone_what_has_arrived_since_its_preview(broker: Broker, action: str) -> None:
    def arrive() -> list[Message]:
        events = [event({"order": 7}, headers) for headers in ({h.DIED: time.time()}, {h.ATTEMPTS: 1}, {}, {})]
        broker.add_dead("orders", events[:1])
        broker.publish("orders", events[1:3], 3600, TIMEOUT)
        broker.publish("orders", events[3:], 0, TIMEOUT)
        return events

    def states() -> dict[str, str]:
        return {hit.id: hit.state for hit in search_events(broker, SearchQuery("7"), 99, TIMEOUT).hits}

    before = arrive()
    selection = actions.select_events(broker, action, SearchQuery("7"), 9, TIMEOUT, 99)
    later = arrive()
    assert actions.apply_action(broker, action, "orders", selection.marks["orders"]).count == selection.total
    expected = {
        "retry": ["ready", "ready", "delayed", "ready"],  # not the one that was published with a delay
        "cancel": ["dead", None, None, None],
        "drop": [None, "delayed", "delayed", "ready"],
    }
    now = states()
    assert [now.get(each.id) for each in before] == expected[action]
    assert [now[each.id] for each in later] == ["dead", "delayed", "delayed", "ready"]


def test_a_search_that_runs_out_of_time_says_so_and_an_id_is_still_found(broker: Broker) -> None:
    broker.publish("orders", [*map(event, range(100)), last := event({"order": 7})], 0, TIMEOUT)
    result = search_events(broker, SearchQuery("7", states=("ready",)), 9, 0)
    assert (result.hits, result.timed_out) == ([], True)
    assert result.gaps == ["The ready jobs of orders were not searched: the time ran out."]
    now = event_story(broker, "orders", last.id, 0).now
    assert now is not None
    assert now.state == "ready"


def test_a_hidden_payload_does_not_influence_the_result(broker: Broker) -> None:
    broker.add_dead("orders", [letter := event("secret", {h.REASON: "no secret", "mine": "secret"})])

    def result(text: str) -> object:
        return search_events(broker, SearchQuery(text, states=("dead",), readable=lambda queue: False), 9, TIMEOUT)

    assert result("secret") == result("other")
    assert result(letter.id) != result("other")


def record(broker: Broker, event_id: str, *outcomes: str, order: str = "") -> None:
    store, began = store_of(broker), time.time() - len(outcomes)
    attempts = [
        RecordedAttempt("orders", event_id, began + number, 0.1, each) for number, each in enumerate(outcomes)
    ]
    for attempt in attempts if order else ():
        attempt.fields = {"order": [order]}
    store.append(store.pack(attempts), [GapRow("consumer", time.time(), time.time(), "", "orders")])


def labels(broker: Broker, text: str) -> list[str]:
    return [hit_phase(hit) for hit in search_events(broker, SearchQuery(text), 9, TIMEOUT).hits]


@pytest.mark.parametrize("stored", ["4711", "#4711"])
@pytest.mark.parametrize("form", ["#4711", '"#4711"', "order=#4711", "order='#4711'", '"{}"', "“{}”", 'order="{}"'])
def test_a_number_is_found_as_people_write_it(broker: Broker, form: str, stored: str, monkeypatch) -> None:
    # So that only the index finds the older attempt.
    monkeypatch.setattr("postroom.operate.events.search_history.RECENT", 1)
    broker.publish("orders", [event({"order": stored}), event({"order": stored + "0"})], 0, TIMEOUT)
    record(broker, "earlier", "consumed", order=stored)
    record(broker, "later", "consumed", order=stored + "0")
    assert labels(broker, form.format(stored)) == ["ready", "succeeded"]


def test_quotes_and_a_number_sign_neither_widen_a_search_nor_hide_an_id(broker: Broker) -> None:
    broker.add_dead("orders", [Message("#223456789abc", b"{}", {h.REASON: "sold out"}, 1.0)])
    assert [labels(broker, text) for text in ('" "', '""', "#2234567")] == [[], [], ["dead"]]


@pytest.mark.medium
def test_an_unfinished_flow_is_not_also_listed_as_consumed(broker: Broker) -> None:
    """A flow that sleeps is consumed before it continues under the same id."""
    dead, woken = event({}), event({})
    broker.declare("orders.signals")
    broker.add_dead("orders", [dead])
    broker.publish("orders", [woken], 0, TIMEOUT)
    record(broker, dead.id, "consumed", "buried")
    record(broker, woken.id, "consumed")
    record(broker, "dropped", "consumed", "buried")
    assert [labels(broker, each) for each in (dead.id, woken.id, "dropped")] == [["dead"], ["ready"], ["dead"]]


def test_a_failed_duplicate_does_not_hide_that_the_event_has_run(broker: Broker) -> None:
    duplicate = event({})
    broker.add_dead("orders", [duplicate])
    record(broker, duplicate.id, "consumed", "failed", "buried")
    record(broker, "dropped", "consumed", "failed", "buried")
    record(broker, "requeued", "failed", "buried", "consumed")
    assert labels(broker, duplicate.id) == ["dead", "succeeded"]
    assert labels(broker, "dropped") == ["dead", "succeeded"]
    assert labels(broker, "requeued") == ["succeeded"]


@pytest.mark.medium
def test_an_event_is_found_by_its_kept_result_while_the_history_is_away(tmp_path: Path, own_registry: None) -> None:
    project = Project(tmp_path, f"sqlite:///{tmp_path}/postroom.db")
    workers = tmp_path / "shop" / "workers.py"
    workers.write_text(
        workers.read_text().replace("@assign_queue(invites", "@assign_queue(invites, keep_results=3600")
    )
    broker = connect(project.broker)
    require_results(broker, project.invites).set_own("pay-4711", ResultState.DONE, "", b'"receipt"', 3600)
    broker.close()
    assert "receipt" in project.ok("job", "pay-4711")

    with (tmp_path / "shop" / "queues.py").open("a") as module:
        module.write(f"\nimport os\nos.environ['POSTROOM_HISTORY'] = 'postgresql:///shop?host={tmp_path}'\n")
    page = project.ok("job", "pay-4711")
    assert "receipt" in page
    assert "could not be read from the history" in page
    unknown = project.command("job", "pay-4712").err
    assert "nothing is known about the job 'pay-4712'" in unknown
    assert "the history could not be read" in unknown


def test_a_peek_that_finds_nothing_mentions_delayed_events(tmp_path: Path) -> None:
    project = Project(tmp_path, f"sqlite:///{tmp_path}/postroom.db")
    assert "--delayed" in project.ok("peek", project.invites)


@pytest.mark.medium
@pytest.mark.parametrize("option", ["--outcome=failed", "--release=1.0"])
def test_a_filter_for_finished_attempts_does_not_override_the_state(local: Project, option: str) -> None:
    local.ok("declare", local.invites)
    result = local.command("search", option, "--state=dead")
    assert (result.status, result.out) == (2, "")
    assert "only finished attempts" in result.err
    local.ok("search", option, "--state=finished")


CROWDED = """
import asyncio
from postroom import Queue, assign_queue

@assign_queue(Queue("crowded", dict), concurrency=120)
async def work(event: dict) -> None:
    open(f"started-{event['number']}", "w").close()
    await asyncio.sleep(600)
"""


@pytest.mark.medium
def test_running_events_that_a_consumer_does_not_name_are_listed_with_a_note(local: Project) -> None:
    (local.folder / "shop" / "workers.py").write_text(CROWDED)
    broker = connect(local.broker)
    broker.publish("crowded", [event({"number": number}) for number in range(120)], 0, TIMEOUT)
    consumer = local.start("process_queue", "--queue", "crowded", "--grace", "1")

    def found(state: str) -> tuple[list[str], bool]:
        result = search_events(broker, SearchQuery(queue="crowded", states=(state,)), 200, TIMEOUT)
        return sorted(hit_phase(hit) for hit in result.hits), "at most 100" in "".join(result.gaps)

    try:
        eventually(lambda: len(list(local.folder.glob("started-*"))) == 120, consumer)
        eventually(lambda: found("running") == (["prefetched"] * 20 + ["running"] * 100, True), consumer)
        eventually(lambda: found("ready") == (["prefetched"] * 20, True), consumer)
        eventually(lambda: found("prefetched") == (["prefetched"] * 20, True), consumer)
    finally:
        broker.close()
        consumer.terminate()
        consumer.communicate(timeout=TIMEOUT)


def test_a_story_that_has_its_first_attempt_lacks_nothing_from_before_the_history(broker: Broker) -> None:
    waiting = event({})
    broker.publish("orders", [waiting], 0, TIMEOUT)
    store = store_of(broker)
    attempts = [
        RecordedAttempt("orders", f"from-{number}", time.time(), 0.1, "consumed", number) for number in (1, 2)
    ]
    store.append(store.pack(attempts), [GapRow("consumer", time.time(), time.time(), "", "orders")])

    def lacks_its_start(event_id):
        return any("does not reach back" in gap for gap in event_story(broker, "orders", event_id, TIMEOUT).gaps)

    assert [lacks_its_start(event_id) for event_id in (waiting.id, "from-1", "from-2")] == [False, False, True]


@pytest.mark.usefixtures("own_registry")
@pytest.mark.parametrize(("outcome", "found"), [("succeeded", 1), ("consumed", 1), ("dead", 2), ("buried", 2)])
def test_an_outcome_is_given_by_its_word_or_its_stored_name(postroom, capsys, outcome, found):
    @job
    def charge(is_covered: bool) -> None:
        if not is_covered:
            raise Bury("no money")

    charge.enqueue_many([(True,), (False,), (False,)])
    postroom.drain(raises=False)
    assert main(["search", "--outcome", outcome, "--json"]) == 0
    assert len(capsys.readouterr().out.splitlines()) == found
