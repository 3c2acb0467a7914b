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
from testbed.waiting import TIMEOUT, eventually
from tests.core.consumer.stage import ROOT, Stage
from tests.operate.health.alert_receivers import DEAD, FAST_ALERTS_SCRIPT, MESSAGE, STUCK, Webhook, webhook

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
    stage = Stage(tmp_path, url)
    yield stage
    stage.end()


def start_consumer(stage: Stage, webhook: Webhook, app: str = "shop", **environment: str) -> Any:
    if not (stage.folder / "shop.py").exists():
        (stage.folder / "shop.py").write_text(SHOP)
    path = f"{ROOT}/src:{ROOT}:{stage.folder}"
    words = ("-c", FAST_ALERTS_SCRIPT, "process_queue", "--app", app, "--all")
    return stage.fork(*words, POSTROOM_ALERTS=webhook.address, PYTHONPATH=path, **environment)


@pytest.mark.slow
def test_two_consumers_send_one_alert_and_one_resolution(
    stage: Stage, webhook: Webhook, monkeypatch: pytest.MonkeyPatch
) -> None:
    webhook.is_down = True
    consumers = [start_consumer(stage, webhook) for _ in range(2)]
    stage.publish("mails", "no address")
    if not stage.broker.polls_cheaply:
        monkeypatch.setenv("POSTROOM_ALERTS", webhook.address)

    def undelivered() -> str:
        problems = ProblemFinder(stage.broker).find()
        return "".join(problem.what for problem in problems if problem.state is CheckState.UNDELIVERED_ALERT)

    stage.until(lambda: webhook.refused > 4)
    stage.until(lambda: "the webhook answered 500" in undelivered())
    webhook.is_down = False
    stage.until(lambda: webhook.problems)
    (problem,) = webhook.bodies[0]["problems"]
    assert "no address" in problem["what"]
    assert problem["url"] == "https://example.com/queues/dead/?queue=mails"
    stage.broker.purge_dead("mails")
    stage.until(webhook.resolved)
    assert not undelivered()
    assert webhook.problems == webhook.resolved() == [("mails", "dead-letters")]
    assert [stage.stop(process) for process in consumers] == [0, 0]
    assert "an alert was not delivered" in stage.log()
    assert "secret" not in stage.log()


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["sqlite"], indirect=True)
def test_a_broker_that_refuses_writes_causes_one_alert_per_host(stage: Stage, webhook: Webhook) -> None:
    stage.publish("mails", "no address")
    for _ in range(3):
        start_consumer(stage, webhook)
    stage.until(lambda: webhook.problems)
    with closing(sqlite3.connect(stage.folder / "postroom.db", timeout=TIMEOUT, isolation_level=None)) as database:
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
def test_an_import_error_causes_an_alert_without_secrets(stage: Stage, webhook: Webhook) -> None:
    failure = "assert 'alert_checker' not in sys.argv[0], 'broken password=sesame'"
    (stage.folder / "shop.py").write_text(f"import sys\n{failure}\n{SHOP}")
    start_consumer(stage, webhook)
    stage.until(lambda: webhook.problems)
    assert webhook.problems == [("alerts", "cannot-check")]
    assert "shop cannot be imported: AssertionError: broken" in webhook.bodies[0]["text"]
    assert "sesame" not in str(webhook.bodies)


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["sqlite"], indirect=True)
def test_a_broker_that_is_down_from_the_start_causes_an_alert(stage: Stage, webhook: Webhook) -> None:
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        start_consumer(
            stage, webhook, POSTROOM_BROKER=f"postgresql://shop@127.0.0.1:{refusing.getsockname()[1]}/shop"
        )
        stage.until(lambda: webhook.problems)
    assert webhook.problems == [("broker", "no-broker")]
    assert "cannot connect" in webhook.bodies[0]["text"]


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["sqlite"], indirect=True)
def test_another_consumer_sends_the_alert_of_a_killed_leader(stage: Stage, webhook: Webhook) -> None:
    stage.publish("mails", "no address")
    webhook.is_down = True
    webhook.answers.clear()
    first = start_consumer(stage, webhook)
    stage.until(lambda: webhook.refused)
    first.kill()
    first.wait()
    webhook.is_down = False
    webhook.answers.set()
    start_consumer(stage, webhook, LEASE="1")
    stage.until(lambda: webhook.problems)


@contextmanager
def running_senders(broker: Broker, webhook: Webhook) -> Iterator[Callable[[], alerts.AlertSender]]:
    """Yields a function that starts an ``AlertSender``. At the end, it stops all of them and closes the broker."""
    futures = {}

    def start() -> alerts.AlertSender:
        sender = alerts.AlertSender(broker, webhook.address)
        futures[sender] = in_background(sender.run)
        return sender

    with closing(broker):
        try:
            yield start
        finally:
            for sender in futures:
                sender.stop()
            for future in futures.values():
                future.result(TIMEOUT)


@pytest.mark.slow
def test_only_a_few_of_fifty_hosts_report_an_outage_and_its_end(
    webhook: Webhook, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    broker = connect(f"sqlite:///{tmp_path}/postroom.db")
    down = threading.Event()
    newest = broker.newest

    def unless_down(stream: str) -> Entry:
        if down.is_set():
            raise BrokerError("it is down")
        return newest(stream)

    def check(_: AlertChecker) -> Findings:
        outage = Problem(Level.CRITICAL, CheckState.NO_BROKER, "broker", "it is down")
        return Findings([outage] if down.is_set() else [], consumers=50)

    monkeypatch.setattr(broker, "newest", unless_down)
    monkeypatch.setattr(AlertChecker, "check", check)
    monkeypatch.setattr(alerts.HostLock, "acquire", lambda _: True)
    monkeypatch.setattr(alerts, "CHECK_INTERVAL", 0.2)
    monkeypatch.setattr(alerts, "ELECTION_DELAY", 0.2)
    monkeypatch.setattr(alerts, "CHECKS_PER_DRAW", 10_000)

    def wait_for_checks(number: int) -> None:
        last = newest(alerts.ALERTS_STREAM).offset + number
        eventually(lambda: newest(alerts.ALERTS_STREAM).offset > last, "further checks")

    with running_senders(broker, webhook) as start:
        senders = [start() for _ in range(50)]
        eventually(lambda: all(sender._consumer_count == 50 for sender in senders), "all know their number")
        down.set()
        eventually(
            lambda: webhook.problems and all(sender._stream_failures > 5 for sender in senders), "all have noticed"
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
            slow_check_may_end.wait(TIMEOUT)
        return Findings([DEAD])

    monkeypatch.setattr(AlertChecker, "check", check)
    for name in ("CHECK_INTERVAL", "ELECTION_DELAY", "LEASE"):
        monkeypatch.setattr(alerts, name, 0.05)
    with running_senders(broker, webhook) as start:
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
def test_alerts_use_the_thresholds_of_each_queue(stage: Stage, webhook: Webhook) -> None:
    (stage.folder / "backlog.py").write_text(BACKLOG)
    for queue in ("patient", "urgent"):
        stage.publish(queue, *range(1000))
    start_consumer(stage, webhook, "backlog")
    stage.until(lambda: webhook.problems)
    assert webhook.problems == [("urgent", "backlog-burst")]


def alerts_after(*checks: list[Problem]) -> list[str]:
    """Returns the reasons of the alerts that a series of checks sends. Each check is a list of problems."""
    incidents: dict[str, Incident] = {}
    reasons = []
    for problems in checks:
        result = update_incidents(incidents, problems, 0.0)
        reasons += [alert.reason.value for alert in result.alerts] + ["resolved"] * len(result.resolved)
        incidents = result.incidents_after_delivery()
    return reasons


def test_a_restart_is_not_an_incident() -> None:
    assert alerts_after([STUCK], [STUCK], [], [STUCK], [STUCK], *[[]] * 10) == []
    assert alerts_after(*[[STUCK]] * 10, *[[]] * 10) == ["new", "resolved"]


def test_a_flapping_problem_is_reported_only_twice() -> None:
    assert alerts_after(*([[STUCK]] * 3 + [[]] * 10) * 20, *[[]] * CHECKS_PER_HOUR) == ["new", "resolved"] * 2


def test_a_tenfold_count_sends_another_alert() -> None:
    assert alerts_after(*([replace(DEAD, count=count)] for count in range(1, 401))) == [
        "new",
        *["ten times as many"] * 2,
    ]


def test_a_new_error_sends_another_alert() -> None:
    assert alerts_after([DEAD], [replace(DEAD, error="OSError")], [DEAD]) == ["new", "new error"]
    assert alerts_after([DEAD], [replace(DEAD, errors=("KeyError", "OSError"))]) == ["new", "new error"]


def test_a_warning_that_becomes_critical_sends_another_alert() -> None:
    assert alerts_after(*[[replace(STUCK, level=Level.WARNING)]] * 3, [STUCK], [STUCK]) == ["new", "now critical"]


@pytest.mark.parametrize("state", [CheckState.FAILING, CheckState.SCHEDULE_BROKEN])
def test_a_repaired_worker_is_not_reported_as_often_failing(state: CheckState) -> None:
    outage = [[replace(STUCK, state=state)]] * 3
    ongoing_failures = Problem(Level.WARNING, CheckState.OFTEN_FAILING, "q", "", quiet=5)
    recovery = [[replace(ongoing_failures, quiet=5 + 30 * check)] for check in range(10)]
    assert alerts_after(*outage, *recovery, *[[]] * 10) == ["new", "resolved"]
    assert alerts_after(*outage, *recovery, [ongoing_failures]) == ["new", "resolved", "new"]
    assert alerts_after(*recovery) == ["new"]


def test_more_dead_letters_are_reported_after_a_quiet_hour() -> None:
    more = [replace(DEAD, count=2)]
    assert (
        alerts_after(*[[DEAD]] * 2 * CHECKS_PER_HOUR)
        == alerts_after(*[[DEAD]] * (CHECKS_PER_HOUR // 2), *[more] * 2 * CHECKS_PER_HOUR)
        == ["new"]
    )
    assert alerts_after(*[[DEAD]] * 2 * CHECKS_PER_HOUR, more, more, more) == ["new", "more after a quiet hour"]


@pytest.mark.parametrize(("subject", "state"), [("q", CheckState.NO_FIGURES), ("broker", CheckState.NO_BROKER)])
def test_an_incident_stays_open_while_its_queue_cannot_be_read(subject: str, state: CheckState) -> None:
    assert alerts_after([DEAD], *[[Problem(Level.CRITICAL, state, subject, "")]] * CHECKS_PER_HOUR, [DEAD]) == [
        "new",
        "new",
    ]


def test_the_effects_of_a_broken_broker_are_not_reported() -> None:
    broken = Problem(Level.CRITICAL, CheckState.NO_WRITES, "broker", "")
    assert alerts_after(*[[broken, STUCK]] * 10, [STUCK]) == ["new"]


def test_a_resolution_quotes_the_alert_that_could_not_be_delivered() -> None:
    result = update_incidents({}, [DEAD], 0.0)
    for _ in range(CHECKS_TO_RESOLVE + 1):
        result = update_incidents(result.incidents, [], 0.0)
    assert "could not be delivered, and said: dead letters" in AlertMessage([], result.resolved).text()


def test_mentions_links_and_headers_in_a_problem_are_escaped() -> None:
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
def test_an_alert_by_mail_has_a_subject_and_advice() -> None:
    with MailServer() as server:
        send(f"smtp://127.0.0.1:{server.port}/ops@example.com", MESSAGE)
    (mail,) = server.received
    assert mail.recipients == ["ops@example.com"]
    assert mail.header("Subject") == "Postroom: q: stuck and 1 more"
    text = message_from_bytes(mail.content, policy=default).get_content()
    assert f" in {Path.cwd()}" in text
    assert "For advice, run postroom help stuck" in text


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


@pytest.mark.parametrize("url", ["hunter2@example.com", "smtp://hunter2.example.com", "file:///etc/hunter2"])
def test_a_wrong_address_is_refused_and_not_quoted(monkeypatch: pytest.MonkeyPatch, url: str) -> None:
    monkeypatch.setenv("POSTROOM_ALERTS", url)
    with pytest.raises(SettingsError, match=r"alerts from environment .* must be a webhook") as refused:
        settings()
    assert url not in str(refused.value)


@pytest.mark.parametrize("url", ["/queues/", "https://", "https://example.com/?token=1", "https://example.com/\nx"])
def test_the_dashboard_needs_a_whole_address(monkeypatch: pytest.MonkeyPatch, url: str) -> None:
    monkeypatch.setenv("POSTROOM_DASHBOARD_URL", url)
    with pytest.raises(SettingsError, match="must be the address of the dashboard's first page"):
        settings()
