"""One source runs ``begin``, ``hang``, ``leave`` and ``crash``, and another runs ``finish`` and ``check``.

The argument names the function to call."""

import io
import json
import os
import sys
from contextlib import redirect_stdout
from typing import Any

import django
from django.core.mail import send_mail
from django.core.management import call_command
from django.db import connection, transaction

import postroom
from postroom import queue_json_publish
from postroom.live import token
from testbed.waiting import TIMEOUT, eventually

from . import FOLDER, HAS_TABLES, RELEASE, note

django.setup()

from django.contrib.auth.models import Group  # noqa: E402

from postroom.django.schedules.models import Schedule  # noqa: E402
from postroom.processors.inbound_mail.accept import accept  # noqa: E402
from postroom.processors.inbound_mail.addresses import address_for  # noqa: E402

from . import tasks, workers  # noqa: E402

IDS = FOLDER / "ids.json"
TOKENS = FOLDER / "tokens.json"
SECRET = "for a soak"
RARELY = "0 7 29 2 *"
SHORT_DELAY = 8


def begin() -> None:
    """Needs a worker, which stores a retry, a dead letter, the inbox, results, schedules and the flows' steps."""
    queue_json_publish("retrying", "attempt", event_id="retrying")
    queue_json_publish("dying", "dead letter", event_id="dead")
    queue_json_publish("once", "once", event_id="once")
    Schedule.objects.create(name="rare", queue="plain", payload="Django's schedule", every=RARELY)
    ids = {"django": tasks.django_task.enqueue("finished Django task").id}
    if RELEASE >= 2:
        queue_json_publish("kept", "kept result", event_id="kept")
        queue_json_publish("sales", 1, event_id="sale")
        eventually(lambda: postroom.event_status("sales", "sale").state == "waiting")
    if RELEASE >= 3:
        ids["celery"] = tasks.celery_task.delay("finished Celery task").id
        ids["detailed"] = workers.detailed.enqueue("kept argument")
    if RELEASE >= 5:
        # This source refuses an expression without a zone, but must read those that releases have stored.
        every = postroom.cron(RARELY, timezone="UTC") if RELEASE >= 11 else postroom.cron(RARELY)
        workers.schedules.set("rarely", workers.call, {"effect": "stored schedule"}, every=every)
        ids["answer"] = workers.answer.enqueue()
        workers.answer.result(ids["answer"], timeout=TIMEOUT)
        eventually(lambda: workers.schedules.get("rarely") is not None)
    if RELEASE >= 6 and HAS_TABLES:
        queue_json_publish("limited", {"key": "held", "effect": "cause of the hold"}, event_id="holding")
        eventually(lambda: postroom.event_status("limited", "holding").error)
    if RELEASE >= 2:
        eventually(lambda: postroom.event_status("kept", "kept").state == "done")
        queue_json_publish("naps", SHORT_DELAY)
    IDS.write_text(json.dumps(ids))


def hang() -> None:
    """Publishes the Celery task during which a worker is killed."""
    tasks.hang.apply_async(task_id="orphan")


def leave() -> None:
    """Leaves work waiting after the worker has stopped."""
    queue_json_publish("plain", "waiting")
    queue_json_publish("plain", "short delay", delay=SHORT_DELAY)
    queue_json_publish("plain", "long delay", delay=workers.HOUR, event_id="delayed")
    queue_json_publish("once", "once", event_id="once")
    call_command("postroom", "pause", "paused")
    queue_json_publish("paused", "paused")
    for number in range(10):
        queue_json_publish("ordered", {"key": 1, "number": number})
    tasks.django_task.enqueue("waiting Django task")
    send_mail("mail", "Hello", "shop@example.com", ["ada@example.com"])
    if RELEASE >= 2:
        queue_json_publish("plain", "urgent", urgent=True)
    if RELEASE >= 3:
        workers.call.enqueue("job")
        tasks.celery_task.delay("waiting Celery task")
    if RELEASE >= 4:
        workers.share.enqueue("job on a shared queue")
    if RELEASE >= 5:
        workers.decorated.enqueue("positional argument")
        workers.reveal.enqueue(postroom.Secret("secret"))
    if RELEASE >= 8:
        tasks.separate_task.enqueue("Django task with its own queue")
    _leave_keys()
    _leave_mail()
    _issue_tokens()


def _leave_keys() -> None:
    if HAS_TABLES:  # RabbitMQ may miss a duplicate.
        queue_json_publish("unique", {"key": "same", "effect": "replaced duplicate"})
    queue_json_publish("unique", {"key": "same", "effect": "unique key"})
    if RELEASE >= 5 and HAS_TABLES:
        workers.fair.enqueue("fair key")
    if RELEASE >= 6 and HAS_TABLES:
        queue_json_publish("limited", {"key": "held", "effect": "held key"})
    if RELEASE >= 7 and HAS_TABLES:
        workers.limited.set_limits(key="paused", limit=7, paused=True)
        queue_json_publish("limited", {"key": "paused", "effect": "paused key"})
    queue_json_publish("limited", {"key": "free", "effect": "limit key"})


def _leave_mail() -> None:
    accept("ada@example.com", [address_for(Group.objects.create())], b"Subject: inbound mail\r\n\r\nHello")
    if RELEASE >= 10:
        from postroom.processors.errors.queues import NotificationMail, NotificationRequest, error_news

        queue_json_publish(error_news, NotificationRequest("site", NotificationMail("mail about errors", "Hello")))


def _issue_tokens() -> None:
    """Saves what a browser keeps through a deploy."""
    tokens = [token.issue(SECRET, "ada", ["token"])]
    cookies = {}
    if RELEASE >= 4:
        tokens.append(token.issue(SECRET, "ada", ["bound-token"], session="login", bound=True))
        cookies = dict([token.binding_cookie(SECRET, "ada", "login")])
    TOKENS.write_text(json.dumps([tokens, cookies]))


def crash() -> None:
    """Exits after a commit, before the outbox is published."""
    with transaction.atomic():
        transaction.on_commit(_exit_with_a_row_in_the_outbox)
        queue_json_publish("plain", "outbox")


def _exit_with_a_row_in_the_outbox() -> None:
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM postroom_outbox")
        os._exit(0 if cursor.fetchone() == (1,) else 1)


def finish() -> None:
    """Releases the work that waits for somebody, and reads what was kept."""
    ids = json.loads(IDS.read_text())
    workers.REPAIRED.touch()
    call_command("postroom", "dead", "requeue", "dying", "dead")
    call_command("postroom", "retry", "retrying", "retrying")
    call_command("postroom", "retry", "plain", "delayed")
    call_command("postroom", "resume", "paused")
    call_command("postroom", "schedule", "run", "rare")
    tokens, cookies = json.loads(TOKENS.read_text())
    for text in tokens:
        note(*token.check(SECRET, text, cookies.get).audiences)
    if RELEASE >= 2:
        note(tasks.django_task.get_result(ids["django"]).return_value)
        note(postroom.event_status("kept", "kept").result)
        postroom.notify_flow("sales", "sale", "paid", "last step")
    if RELEASE >= 3:
        note(tasks.celery.AsyncResult(ids["celery"]).get(timeout=TIMEOUT))
    if RELEASE >= 5:
        workers.schedules.run_now("rarely")
        note("".join(chunk.value for chunk in workers.answer.output(ids["answer"])))
    if RELEASE >= 6 and HAS_TABLES:
        call_command("postroom", "resume", "limited", "--key", "held")
        call_command("postroom", "retry", "limited", "holding")
    if RELEASE >= 7 and HAS_TABLES:
        (limits,) = _read("limits", "limited")
        assert [key["limit"] for key in limits["keys"] if key["key"] == "paused"] == [7], limits
        workers.limited.set_limits(key="paused", paused=False)


def check() -> None:
    """Fails if work is left over, or if the history or the audit log lacks what the first source has recorded."""
    if RELEASE == 2:  # Its timer for the wait outlives the flow, and must not start it again.
        (timer,) = _read("peek", "sales", "--delayed")
        call_command("postroom", "retry", "sales", timer["id"])
    if RELEASE >= 4:
        orphan = tasks.celery.AsyncResult("orphan")
        error = orphan.get(timeout=2 * TIMEOUT, propagate=False)
        assert type(error).__name__ == "WorkerLostError", error
        eventually(lambda: postroom.event_status("celery.orphans", "orphan").state == "dead")
        call_command("postroom", "dead", "drop", "celery.orphans", "orphan")
    eventually(lambda: not _unfinished_queues(), _unfinished_queues)
    if RELEASE >= 3:
        assert _read("search", "retrying", "--outcome", "failed"), "the history lacks the first attempt"
        assert [entry["action"] for entry in _read("audit", "paused")] == ["pause", "resume"]
    if RELEASE >= 3 and HAS_TABLES:
        story = json.dumps(_read("job", json.loads(IDS.read_text())["detailed"]))
        assert "kept argument" in story, story
        assert "kept log" in story, story


def _unfinished_queues() -> list[dict[str, Any]]:
    (report,) = _read("queues")
    counts = ("ready", "in_hand", "delayed", "dead", "outbox", "waiting_flows")
    return [queue for queue in report["queues"] if queue["queue"] != "ticks" and any(map(queue.get, counts))]


def _read(*command: str) -> list[dict[str, Any]]:
    with redirect_stdout(io.StringIO()) as output:
        call_command("postroom", *command, "--json")
    return [json.loads(line) for line in output.getvalue().splitlines()]


if __name__ == "__main__":
    {"begin": begin, "hang": hang, "leave": leave, "crash": crash, "finish": finish, "check": check}[sys.argv[1]]()
