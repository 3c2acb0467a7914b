"""People are told of a problem once, and of its end, however many consumers run and whatever the broker does."""

import socket
import sqlite3
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from email import message_from_bytes
from email.policy import default
from pathlib import Path
from typing import Any

import pytest
import trustme
from msgspec.structs import replace

from postroom.base.policy.checks import CheckState, Level
from postroom.base.problem import Problem
from postroom.base.system.threads import in_background
from postroom.base.wire.stream import Entry
from postroom.brokers.base import Broker
from postroom.brokers.connect import connect
from postroom.core.runtime.runtime import settings
from postroom.errors import BrokerError, SettingsError
from postroom.operate.health import alerts
from postroom.operate.health.alert_checker import AlertChecker, Findings
from postroom.operate.health.alert_delivery import send
from postroom.operate.health.alert_incidents import (
    CHECKS_PER_HOUR,
    CHECKS_TO_RESOLVE,
    Alert,
    Incident,
    update_incidents,
)
from postroom.operate.health.alert_messages import AlertMessage
from postroom.operate.health.problems import ProblemFinder
from testbed.smtp import MailServer
from testbed.waiting import PATIENCE, eventually
from tests.core.consumer.stage import ROOT, Stage
from tests.operate.health.alert_receivers import DEAD, HASTY, MESSAGE, STILL, Webhook, webhook

__all__ = ["webhook"]


SHOP = """
from postroom import Bury, Queue, assign_queue, configure

configure(dashboard_url="https://example.com/queues")

@assign_queue(Queue("mails", str))
def mail(reason: str) -> None:
    raise Bury(reason)
"""


@pytest.fixture(params=["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def stage(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Stage]:
    url = f"sqlite:///{tmp_path}/postroom.db"
    if request.param == "rabbitmq":
        url = request.getfixturevalue("rabbit_node").add_vhost(tmp_path.name)
    its = Stage(tmp_path, url)
    yield its
    its.end()


def consumer(stage: Stage, webhook: Webhook, app: str = "shop", **environment: str) -> Any:
    if not (stage.folder / "shop.py").exists():
        (stage.folder / "shop.py").write_text(SHOP)
    path = f"{ROOT}/src:{ROOT}:{stage.folder}"
    words = ("-c", HASTY, "process_queue", "--app", app, "--all")
    return stage.fork(*words, POSTROOM_ALERTS=webhook.address, PYTHONPATH=path, **environment)


@pytest.mark.slow
def test_one_consumer_tells_it_once_and_then_its_end(
    stage: Stage, webhook: Webhook, monkeypatch: pytest.MonkeyPatch
) -> None:
    webhook.away = True
    consumers = [consumer(stage, webhook) for _ in range(2)]
    stage.publish("mails", "no address")
    if not stage.broker.polls_cheaply:
        monkeypatch.setenv("POSTROOM_ALERTS", webhook.address)

    def undelivered() -> str:
        found = ProblemFinder(stage.broker).find()
        return "".join(each.what for each in found if each.state is CheckState.UNDELIVERED_ALERT)

    stage.until(lambda: webhook.refused > 4)
    stage.until(lambda: "the webhook answered 500" in undelivered())
    webhook.away = False
    stage.until(lambda: webhook.problems)
    (problem,) = webhook.bodies[0]["problems"]
    assert "no address" in problem["what"]
    assert problem["url"] == "https://example.com/queues/dead/?queue=mails"
    stage.broker.purge_dead("mails")
    stage.until(webhook.resolved)
    assert not undelivered()
    assert webhook.problems == webhook.resolved() == [("mails", "dead-letters")]
    assert [stage.stop(each) for each in consumers] == [0, 0]
    assert "an alert was not delivered" in stage.log()
    assert "secret" not in stage.log()


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["sqlite"], indirect=True)
def test_a_broker_that_refuses_writes(stage: Stage, webhook: Webhook) -> None:
    stage.publish("mails", "no address")
    for _ in range(3):
        consumer(stage, webhook)
    stage.until(lambda: webhook.problems)
    with closing(sqlite3.connect(stage.folder / "postroom.db", timeout=PATIENCE, isolation_level=None)) as database:
        for table in ("events", "streams"):
            database.execute(
                f"CREATE TRIGGER no_{table} BEFORE INSERT ON {table} BEGIN SELECT RAISE(ABORT, 'no room'); END"
            )
        stage.until(lambda: ("broker", "no-writes") in webhook.problems)
        database.executescript("DROP TRIGGER no_events; DROP TRIGGER no_streams")
    stage.until(lambda: ("broker", "no-writes") in webhook.resolved())
    assert "no room" in webhook.bodies[1]["text"]
    assert webhook.problems.count(("broker", "no-writes")) == 1, "the consumers share a host"


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["sqlite"], indirect=True)
def test_an_application_that_cannot_be_imported_any_more(stage: Stage, webhook: Webhook) -> None:
    failure = "assert 'alert_checker' not in sys.argv[0], 'broken password=sesame'"
    (stage.folder / "shop.py").write_text(f"import sys\n{failure}\n{SHOP}")
    consumer(stage, webhook)
    stage.until(lambda: webhook.problems)
    assert webhook.problems == [("alerts", "cannot-check")]
    assert "shop cannot be imported: AssertionError: broken" in webhook.bodies[0]["text"]
    assert "sesame" not in str(webhook.bodies)


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["sqlite"], indirect=True)
def test_a_broker_that_is_down_from_the_start(stage: Stage, webhook: Webhook) -> None:
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        consumer(stage, webhook, POSTROOM_BROKER=f"postgresql://shop@127.0.0.1:{refusing.getsockname()[1]}/shop")
        stage.until(lambda: webhook.problems)
    assert webhook.problems == [("broker", "no-broker")]
    assert "cannot connect" in webhook.bodies[0]["text"]


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["sqlite"], indirect=True)
def test_what_a_consumer_was_telling_when_it_was_killed(stage: Stage, webhook: Webhook) -> None:
    stage.publish("mails", "no address")
    webhook.away = True
    webhook.answers.clear()
    first = consumer(stage, webhook)
    stage.until(lambda: webhook.refused)
    first.kill()
    first.wait()
    webhook.away = False
    webhook.answers.set()
    consumer(stage, webhook, LEASE="1")
    stage.until(lambda: webhook.problems)


@contextmanager
def watching(broker: Broker, webhook: Webhook) -> Iterator[Callable[[], alerts.AlertSender]]:
    """Yields a function that starts a watcher. At the end, it stops all of them and closes the broker."""
    running = {}

    def start() -> alerts.AlertSender:
        watcher = alerts.AlertSender(broker, webhook.address)
        running[watcher] = in_background(watcher.run)
        return watcher

    with closing(broker):
        try:
            yield start
        finally:
            for watcher in running:
                watcher.stop()
            for each in running.values():
                each.result(PATIENCE)


@pytest.mark.slow
def test_fifty_hosts_that_lose_the_broker(webhook: Webhook, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """A few of them tell it, and then its end."""
    broker, down = connect(f"sqlite:///{tmp_path}/postroom.db"), threading.Event()
    newest = broker.newest

    def unless_down(stream: str) -> Entry:
        if down.is_set():
            raise BrokerError("it is down")
        return newest(stream)

    def check(_: AlertChecker) -> Findings:
        away = Problem(Level.CRITICAL, CheckState.NO_BROKER, "broker", "it is down")
        return Findings([away] if down.is_set() else [], consumers=50)

    monkeypatch.setattr(broker, "newest", unless_down)
    monkeypatch.setattr(AlertChecker, "check", check)
    monkeypatch.setattr(alerts.HostLock, "acquire", lambda _: True)
    monkeypatch.setattr(alerts, "CHECK_INTERVAL", 0.2)
    monkeypatch.setattr(alerts, "ELECTION_DELAY", 0.2)
    monkeypatch.setattr(alerts, "CHECKS_PER_DRAW", 10_000)

    def wait_for_checks(number: int) -> None:
        last = newest(alerts.ALERTS_STREAM).offset + number
        eventually(lambda: newest(alerts.ALERTS_STREAM).offset > last, "further checks")

    with watching(broker, webhook) as start:
        watchers = [start() for _ in range(50)]
        eventually(lambda: all(each._consumer_count == 50 for each in watchers), "all know their number")
        down.set()
        eventually(
            lambda: webhook.problems and all(each._stream_failures > 5 for each in watchers), "all have noticed"
        )
        down.clear()
        eventually(webhook.resolved, "the end is told")
        wait_for_checks(CHECKS_TO_RESOLVE)
    assert len(webhook.resolved()) <= len(webhook.problems) <= 15, "the lot chooses three on average"


@pytest.mark.medium
def test_a_leader_that_is_replaced_during_its_check_sends_nothing(
    webhook: Webhook, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    broker = connect(f"sqlite:///{tmp_path}/postroom.db")
    checkers, slow_check_may_end = [], threading.Event()

    def check(checker: AlertChecker) -> Findings:
        checkers.append(checker)
        if checker is checkers[0]:
            slow_check_may_end.wait(PATIENCE)
        return Findings([DEAD])

    monkeypatch.setattr(AlertChecker, "check", check)
    for name in ("CHECK_INTERVAL", "ELECTION_DELAY", "LEASE"):
        monkeypatch.setattr(alerts, name, 0.05)
    with watching(broker, webhook) as start:
        start()
        eventually(lambda: checkers, "the first leader checks")
        second = start()
        eventually(lambda: len(checkers) > 2, "the second leader has stored what it has sent")
        second.stop()
        slow_check_may_end.set()
        eventually(lambda: checkers.count(checkers[0]) > 2, "the first one leads again")
    assert webhook.problems == [("q", "dead-letters")]


BACKLOG = """
import time
from postroom import Queue, assign_queue

@assign_queue(Queue("patient", int), burst=(500, 1000), steady=(500, 1000))
def wait(number: int) -> None:
    time.sleep(0.1)

@assign_queue(Queue("urgent", int), burst=(0.1, 0.2), steady=(0.1, 0.2))
def hurry(number: int) -> None:
    time.sleep(0.1)
"""


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["sqlite"], indirect=True)
def test_the_bounds_of_each_queue_count(stage: Stage, webhook: Webhook) -> None:
    (stage.folder / "backlog.py").write_text(BACKLOG)
    for queue in ("patient", "urgent"):
        stage.publish(queue, *range(1000))
    consumer(stage, webhook, "backlog")
    stage.until(lambda: webhook.problems)
    assert webhook.problems == [("urgent", "backlog-burst")]


def told(*checks: list[Problem]) -> list[str]:
    """Returns what people are told after these checks."""
    incidents: dict[str, Incident] = {}
    said = []
    for problems in checks:
        result = update_incidents(incidents, problems, 0.0)
        said += [each.reason.value for each in result.alerts] + ["resolved"] * len(result.resolved)
        incidents = result.incidents_after_delivery()
    return said


def test_a_restart_is_no_incident() -> None:
    assert told([STILL], [STILL], [], [STILL], [STILL], *[[]] * 10) == []
    assert told(*[[STILL]] * 10, *[[]] * 10) == ["new", "resolved"]


def test_a_problem_that_comes_and_goes_is_told_twice() -> None:
    assert told(*([[STILL]] * 3 + [[]] * 10) * 20, *[[]] * CHECKS_PER_HOUR) == ["new", "resolved"] * 2


def test_a_new_error_and_ten_times_as_many_are_told() -> None:
    assert told(*([replace(DEAD, count=count)] for count in range(1, 401))) == ["new", *["ten times as many"] * 2]
    assert told([DEAD], [replace(DEAD, error="OSError")], [DEAD]) == ["new", "new error"]
    assert told([DEAD], [replace(DEAD, errors=("KeyError", "OSError"))]) == ["new", "new error"]
    assert told(*[[replace(STILL, level=Level.WARNING)]] * 3, [STILL], [STILL]) == ["new", "now critical"]


@pytest.mark.parametrize("state", [CheckState.FAILING, CheckState.SCHEDULE_BROKEN])
def test_a_worker_that_has_been_repaired_is_not_told_as_often_failing(state: CheckState) -> None:
    outage = [[replace(STILL, state=state)]] * 3
    going_on = Problem(Level.WARNING, CheckState.OFTEN_FAILING, "q", "", quiet=5)
    over = [[replace(going_on, quiet=5 + 30 * check)] for check in range(10)]
    assert told(*outage, *over, *[[]] * 10) == ["new", "resolved"]
    assert told(*outage, *over, [going_on]) == ["new", "resolved", "new"]
    assert told(*over) == ["new"]


def test_more_dead_letters_are_told_after_a_quiet_hour() -> None:
    more = [replace(DEAD, count=2)]
    assert (
        told(*[[DEAD]] * 2 * CHECKS_PER_HOUR)
        == told(*[[DEAD]] * (CHECKS_PER_HOUR // 2), *[more] * 2 * CHECKS_PER_HOUR)
        == ["new"]
    )
    assert told(*[[DEAD]] * 2 * CHECKS_PER_HOUR, more, more, more) == ["new", "more after a quiet hour"]


@pytest.mark.parametrize(("subject", "state"), [("q", CheckState.NO_FIGURES), ("broker", CheckState.NO_BROKER)])
def test_what_cannot_be_seen_is_not_resolved(subject: str, state: CheckState) -> None:
    assert told([DEAD], *[[Problem(Level.CRITICAL, state, subject, "")]] * CHECKS_PER_HOUR, [DEAD]) == ["new", "new"]


def test_the_effects_of_a_broken_broker_are_not_told() -> None:
    broken = Problem(Level.CRITICAL, CheckState.NO_WRITES, "broker", "")
    assert told(*[[broken, STILL]] * 10, [STILL]) == ["new"]


def test_a_problem_that_ended_while_the_webhook_was_down() -> None:
    result = update_incidents({}, [DEAD], 0.0)
    for _ in range(CHECKS_TO_RESOLVE + 1):
        result = update_incidents(result.incidents, [], 0.0)
    assert "no alert could be delivered: dead letters" in AlertMessage([], result.resolved).text()


def test_the_text_of_users_stays_text() -> None:
    text = "<!channel> @here [a](https://example.org) \x1b[2J\nBcc: x =?utf-8?q?a=0Ab?="
    message = AlertMessage([Alert(replace(DEAD, subject=text, error=text))])
    for syntax in ("<", "@here", "](", "\x1b", "\nBcc"):
        assert syntax not in message.json()["text"]
    with MailServer() as server:
        send(f"smtp://127.0.0.1:{server.port}/ops@example.com", message)
    mail = message_from_bytes(server.received[0].content, policy=default)
    assert "Bcc" not in mail
    assert mail["Subject"].isprintable()


@pytest.mark.medium
def test_it_can_be_a_mail() -> None:
    with MailServer() as server:
        send(f"smtp://127.0.0.1:{server.port}/ops@example.com", MESSAGE)
    (mail,) = server.received
    assert mail.recipients == ["ops@example.com"]
    assert mail.header("Subject") == "Postroom: q: stuck and 1 more"
    text = message_from_bytes(mail.content, policy=default).get_content()
    assert f" in {Path.cwd()}" in text
    assert "postroom help stuck says what to do" in text


@pytest.mark.slow
def test_only_a_mail_server_with_a_valid_certificate_gets_the_password(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    authority = trustme.CA()
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(tls)
    with MailServer(tls=tls) as from_start, MailServer(starttls=tls) as later:
        for scheme, server in (("smtps", from_start), ("smtp", later)):
            receipt = send(f"{scheme}://ada:secret@127.0.0.1:{server.port}/ops@example.com", MESSAGE)
            assert not receipt.accepted
            assert "CERTIFICATE_VERIFY_FAILED" in receipt.answer
        send(f"smtp://127.0.0.1:{later.port}/ops@example.com", MESSAGE)  # as a local mail server has it
        authority.cert_pem.write_to_path(tmp_path / "authority.pem")
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "authority.pem"))
        send(f"smtps://127.0.0.1:{from_start.port}/ops@example.com", MESSAGE)
    assert (len(from_start.received), len(later.received)) == (1, 1)


@pytest.mark.parametrize("wrong", ["hunter2@example.com", "smtp://hunter2.example.com", "file:///etc/hunter2"])
def test_a_wrong_address_is_refused_and_not_quoted(monkeypatch: pytest.MonkeyPatch, wrong: str) -> None:
    monkeypatch.setenv("POSTROOM_ALERTS", wrong)
    with pytest.raises(SettingsError, match=r"alerts from environment .* must be a webhook") as refused:
        settings()
    assert wrong not in str(refused.value)


@pytest.mark.parametrize("wrong", ["/queues/", "https://", "https://example.com/?token=1", "https://example.com/\nx"])
def test_the_dashboard_needs_a_whole_address(monkeypatch: pytest.MonkeyPatch, wrong: str) -> None:
    monkeypatch.setenv("POSTROOM_DASHBOARD_URL", wrong)
    with pytest.raises(SettingsError, match="must be the address of the dashboard's first page"):
        settings()
