"""What the project's web process does: ``python -m tests.apps.marked.web FUNCTION``. No variable of these functions
holds a marker, because Sentry reports the application's own variables."""

import logging
import sys
from collections.abc import Callable

import django
import pydantic
from django.core import mail, management
from django.db import connection, transaction

from postroom import Secret, notify_flow, queue_json_publish, queue_json_request
from postroom.errors import PostroomError, RequestFailed

from .markers import marker

django.setup()
log = logging.getLogger("shop")

from . import jobs  # noqa: E402 - It reads the settings.


def enqueue() -> None:
    """Enqueues the jobs that will fail, and prints their ids."""
    management.call_command("migrate", verbosity=0)
    with transaction.atomic():  # These go through the outbox.
        for way in (*jobs.WAYS, "validate"):
            print(jobs.plain.enqueue(jobs.order(way)))
            jobs.awaited.enqueue(jobs.order(way))
        send_mail()
    log.error("the breadcrumbs of this report have the statements of the outbox")
    jobs.slow.enqueue(jobs.order("timeout"))
    jobs.once.enqueue(marker("secret"), marker("text"))
    for queue in (jobs.batches, jobs.async_batches):
        for kind in ("text", "model"):
            queue_json_publish(queue, jobs.Account(password=marker(kind)))
    print(jobs.async_steps.enqueue(jobs.order("group")))
    flow_id = jobs.steps.enqueue(jobs.order("raise"))
    notify_flow(jobs.steps, flow_id, "code", pydantic.SecretStr(marker("notification")))
    print(flow_id)


def ask() -> None:
    try:
        queue_json_request(jobs.questions, jobs.order("raise"), timeout=60)
    except RequestFailed:
        log.exception("the request has failed")


def enqueue_wrongly() -> None:
    report(lambda: jobs.once.enqueue(marker("secret")))
    report(lambda: jobs.once.enqueue(marker("secret"), [marker("text")]))
    report(lambda: jobs.once.enqueue(marker("secret"), marker("text"), unknown=1))
    report(lambda: jobs.once.enqueue(Secret(marker("secret") * 100_000), marker("text")))
    report(lambda: jobs.plain.enqueue({"secret": marker("secret"), "text": marker("text")}))
    report(lambda: queue_json_publish(jobs.batches, {"password": [marker("model")]}))
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("DROP TABLE postroom_outbox")
        report(send_mail)
        transaction.set_rollback(True)


def enqueue_correctly() -> None:
    """Fails for a reason in the environment: a missing key, or a broker that is down."""
    report(lambda: jobs.once.enqueue(marker("secret"), marker("text")))
    report(lambda: jobs.plain.enqueue(jobs.order("raise")))


def send_mail() -> None:
    mail.EmailMessage("Your code", marker("mail"), "shop@example.com", ["ada@example.com"]).send()


def report(act: Callable[[], object]) -> None:
    try:
        act()
    except PostroomError, django.db.Error:
        log.exception("the enqueue has failed")
    else:
        sys.exit("the enqueue has succeeded")


globals()[sys.argv[1]]()
