"""``move`` transfers waiting events from one broker to another."""

import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message, new_id
from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.core.runtime import runtime
from postroom.extensions.results.results import require_results
from postroom.extensions.results.states import FlowState, StepState
from postroom.operate.events.move import move_events
from testbed.waiting import TIMEOUT, eventually
from tests.brokers.conformance.consumer import Consumer
from tests.brokers.conformance.site import messages
from tests.project import Project

WAYS = [
    ("sqlite", "sqlite"),
    pytest.param(("sqlite", "rabbitmq"), marks=pytest.mark.rabbitmq),
    pytest.param(("rabbitmq", "sqlite"), marks=pytest.mark.rabbitmq),
    pytest.param(("rabbitmq", "rabbitmq"), marks=pytest.mark.rabbitmq),
]


@pytest.fixture
def brokers(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[Broker, Broker]]:
    """The old one and the new one."""
    opened_brokers = []
    for side, kind in zip(("old", "new"), request.param, strict=True):
        url = f"sqlite:///{tmp_path}/{side}.db"
        if kind == "rabbitmq":
            url = request.getfixturevalue("rabbit_node").add_vhost(f"{side}-{new_id()[-8:]}")
        opened_brokers.append(connect(url))
    yield opened_brokers[0], opened_brokers[1]
    for broker in opened_brokers:
        broker.close()


def event(n: int, **headers: str | int) -> Message:
    named = {h.PREFIX + name.replace("_", "-"): value for name, value in headers.items()}
    return Message(f"e{n}", b"%d" % n, {**named, "mine": "x"}, time.time())


def letters(broker: Broker, queue: str) -> list[Message]:
    messages: list[Message] = []

    def keep(letter: Message) -> SweepAction:
        messages.append(letter)
        return SweepAction.KEEP

    broker.sweep_dead(queue, keep)
    return messages


@pytest.mark.medium
@pytest.mark.parametrize("brokers", WAYS, indirect=True)
def test_waiting_delayed_and_dead_events_are_moved_as_they_are(brokers: tuple[Broker, Broker]) -> None:
    old, new = brokers
    waiting = [event(n, attempts=2) for n in range(1200)]
    keyed = [event(n, key=f"k{n % 3}") for n in range(60)]
    dead = [event(n, attempts=5, died=7, reason="why", traceback="t" * 3000) for n in range(700)]
    old.declare("orders", keys=True)
    old.publish("plain", waiting, 0, TIMEOUT)
    old.publish("orders", keyed, 0, TIMEOUT)
    old.publish("plain", [event(9000)], 600, TIMEOUT)
    old.publish("other", [event(9001)], 600, TIMEOUT)
    old.add_dead("plain", dead)

    moved = list(move_events(old, new, ["plain", "orders"], TIMEOUT, lambda _: None))
    assert [(each.queue, each.events, each.letters) for each in moved] == [("plain", 1201, 700), ("orders", 60, 0)]
    assert (old.figures("plain").ready, old.figures("plain").dead, old.delayed()) == (0, 0, 1)
    assert (new.figures("plain").ready, new.figures("plain").dead, new.delayed()) == (1200, 700, 1)
    assert new.peek("plain", 1200) == waiting
    assert letters(new, "plain") == dead
    assert new.figures("orders").ready == 60

    taken: list[Message] = []
    new.move_out("orders", lambda messages, delay, dead: taken.extend(messages))
    for key in ("k0", "k1", "k2"):
        assert [each for each in taken if each.headers[h.KEY] == key] == [
            each for each in keyed if each.headers[h.KEY] == key
        ]
    delays: list[float] = []
    new.move_out("plain", lambda messages, delay, dead: delays.extend([delay] * (delay > 0)))
    assert len(delays) == 1
    assert 600 - TIMEOUT < delays[0] <= 601


@pytest.mark.parametrize("brokers", WAYS, indirect=True)
def test_an_interrupted_move_loses_nothing_and_can_be_resumed(brokers: tuple[Broker, Broker]) -> None:
    old, new = brokers
    old.publish("plain", [event(n) for n in range(1500)], 0, TIMEOUT)

    def interrupt(moved: int) -> None:
        if moved >= 1000:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        list(move_events(old, new, ["plain"], TIMEOUT, interrupt))
    list(move_events(old, new, ["plain"], TIMEOUT, lambda _: None))
    ids = [each.id for each in new.peek("plain", 3000)]
    assert {int(each[1:]) for each in ids} == set(range(1500))
    assert len(ids) <= 2000
    assert old.figures("plain").ready == 0


@pytest.mark.parametrize("brokers", WAYS[:1], indirect=True)
def test_flows_go_on_after_their_finished_steps(brokers: tuple[Broker, Broker]) -> None:
    old, new = (require_results(broker, "orders") for broker in brokers)
    for n in range(3):
        old.set_own(f"e{n}", FlowState.WAITING, "", b'"how it goes on"')
        for item in range(4):
            old.add(f"e{n}", "pack", item, StepState.DONE, "called", b"%d" % item, retention=60)
    new.set_own("e0", FlowState.RUNNING, "", b"null")  # an earlier move was interrupted
    require_results(brokers[0], "empty").set_own("other", FlowState.DONE, "", b"1")
    brokers[0].declare("orders", keys=False)

    (moved,) = move_events(*brokers, ["orders"], TIMEOUT, lambda _: None)

    assert (moved.events, moved.results) == (0, 3)
    assert not old.has_any()
    assert [row.state for row in [new.one("e0"), *new.read_steps("e0")]] == [FlowState.RUNNING, *[StepState.DONE] * 4]
    assert sorted((row.step, row.item, row.body) for row in [new.one("e2"), *new.read_steps("e2")]) == [
        ("", 0, b'"how it goes on"'),
        *(("pack", item, b"%d" % item) for item in range(4)),
    ]


@pytest.mark.parametrize("brokers", WAYS[:1], indirect=True)
def test_a_move_keeps_the_rows_in_the_applications_database(
    brokers: tuple[Broker, Broker], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two RabbitMQ brokers in Django share the table of its database, though it is a new object at each call."""
    require_results(brokers[0], "orders").set_own("e1", FlowState.DONE, "", b"1")
    brokers[0].declare("orders", keys=False)
    results = brokers[0].results
    assert results is not None
    django = SimpleNamespace(results=lambda using: partial(results))
    with monkeypatch.context() as patched:
        patched.setattr(runtime.current().configuration, "database", django)
        patched.setattr("postroom.operate.events.move.stores_outcomes", lambda queue: True)
        for broker in brokers:
            patched.setattr(broker, "results", None)
        assert [each.results for each in move_events(*brokers, ["orders"], TIMEOUT, lambda _: None)] == [0]


@pytest.mark.medium
def test_the_doctor_finds_what_was_left_and_the_command_moves_it(local: Project) -> None:
    payload = '{"email": "ada@example.com", "team": 13}'
    local.ok("publish", local.invites, payload)
    local.environment["POSTROOM_BROKER"] = new = f"sqlite:///{local.folder}/new.db"
    doctor = local.command("doctor")
    old = f"sqlite:///{local.folder}/postroom.db"
    assert f"1 job and 0 dead letters are left in {old}" in doctor.out
    assert f"postroom move --from {old}" in doctor.out
    output = local.ok("move", "--from", "sqlite:///postroom.db")
    assert output == f"{local.invites}: 1 job and 0 dead letters moved\n"
    assert local.figures(local.invites)["ready"] == 1
    assert local.ok("move", "--from", old) == f"nothing waits in {old}\n"
    assert "are left in" not in local.command("doctor").out
    for url, says in ((new, "is the broker in use"), ("sqlite:///typo.db", "there is no file")):
        assert says in local.command("move", "--from", url).err


def test_a_file_that_another_application_consumes_is_not_left_behind(local: Project) -> None:
    other = connect(f"sqlite:///{local.folder / 'other.db'}")
    consumer = Consumer(other)
    other.publish("theirs", messages(2), 3600, TIMEOUT)
    assert "are left in" in local.command("doctor").out
    consumer.subscribe("theirs", 1)
    eventually(lambda: other.figures("theirs").consumers == 1)
    assert "are left in" not in local.command("doctor").out
    consumer.close()
    other.close()


def test_the_doctor_finds_what_was_left_in_a_file_of_any_name(local: Project) -> None:
    local.environment["POSTROOM_BROKER"] = old = f"sqlite:///{local.folder}/events.sqlite3"
    local.ok("publish", local.invites, '{"email": "ada@example.com", "team": 13}')
    local.environment["POSTROOM_BROKER"] = f"sqlite:///{local.folder}/new.db"
    (local.folder / "empty.db").touch()
    doctor = local.command("doctor")
    assert f"1 job and 0 dead letters are left in {old}" in doctor.out
    assert not (local.folder / "new.db").exists()
    assert (local.folder / "empty.db").stat().st_size == 0
