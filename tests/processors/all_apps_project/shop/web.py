"""What the shop's web process does. Each function runs as a request of its own."""

import json
import logging
import sys
import time

from django.contrib.auth.models import User
from django.core import mail
from django.core.management import call_command
from django.core.signals import request_started
from django.db import transaction
from django.http import HttpRequest

from postroom import queue_json_publish
from postroom.extend import broker
from postroom.processors.activity.models import PageDay, UserActivity
from postroom.processors.activity.record import publish_views, record_view
from postroom.processors.errors.collect import collect, publish_errors
from postroom.processors.errors.models import ErrorKind, ErrorMail
from postroom.processors.inbound_mail.accept import accept
from postroom.processors.inbound_mail.addresses import address_for
from postroom.processors.presence.status import online
from postroom.processors.push import devices
from postroom.processors.push.models import Device
from postroom.processors.push.notifications import Notification, push
from postroom.processors.slow_queries.collect import publish_queries
from postroom.processors.slow_queries.middleware import find_slow_queries
from postroom.processors.slow_queries.models import SlowQuery

from . import tasks, workers
from .models import Order


def serve():
    """Reads a function's name and its arguments from each line of the input, and prints its result."""
    for line in sys.stdin:
        name, arguments = json.loads(line)
        request_started.send(None)
        print(json.dumps(globals()[name](*arguments)), flush=True)


def migrate(*target):
    call_command("migrate", *target, run_syncdb=not target, verbosity=0)


def unfinished_jobs(queue):
    figures = broker().figures(queue)
    return figures.ready + (figures.in_hand or 0) + (figures.delayed or 0)


def send_mails(recipients):
    for recipient in recipients:
        workers.send_mail(recipient)


def send_mails_together(recipients):
    messages = [mail.EmailMessage("Hello", to=[recipient]) for recipient in recipients]
    mail.get_connection(workers.QUEUED_BACKEND).send_messages(messages)


def send_mails_from_jobs(recipients):
    with transaction.atomic():
        for recipient in recipients:
            workers.send_newsletter.enqueue(recipient)


class MailHandler(logging.Handler):
    def emit(self, record):
        workers.send_mail(record.getMessage())


def send_mails_from_failing_requests(recipients):
    for recipient in recipients:
        request_started.send(None)
        MailHandler().handle(logging.makeLogRecord({"msg": recipient}))


def add_user(name, kind, address):
    """Returns the id of a new user who has one device."""
    user = User.objects.create(username=name)
    getattr(devices, f"register_{kind}")(user, address)
    return user.pk


def add_users(name, kind, count):
    """Returns the ids of new users who have a phone each. It is much quicker than registering the phones."""
    users = User.objects.bulk_create(User(username=f"{name}{number}") for number in range(count))
    Device.objects.bulk_create(
        Device(user=user.pk, kind=kind, address=f"{user.pk:064}", digest=user.pk, registered=time.time())
        for user in users
    )
    return [user.pk for user in users]


def send_push(users, title, tag=""):
    push(users, Notification(title, tag=tag))


def add_order():
    return Order.objects.create().pk


def notes_of(order):
    return Order.objects.get(pk=order).notes.splitlines()


def answer_by_mail(order, texts):
    address = address_for(Order(pk=order))
    for text in texts:
        (reply,) = accept("ada@example.com", [address], f"From: ada@example.com\r\n\r\n{text}\r\n".encode())
        assert reply.startswith("250")


def report_error(message):
    collect({"message": message})
    publish_errors()


def count_errors(message):
    return sum(ErrorKind.objects.filter(title=message).values_list("count", flat=True))


def end_pause_between_error_mails():
    ErrorMail.objects.all().delete()


def view_page(user):
    record_view("/orders/", user)
    publish_views()


def count_page_views():
    return sum(PageDay.objects.values_list("views", flat=True))


def count_user_views():
    return sum(UserActivity.objects.values_list("count", flat=True))


def repeat_query():
    find_slow_queries(lambda request: [Order.objects.count() for _ in range(30)])(HttpRequest())
    publish_queries()


def count_repeated_queries():
    return sum(SlowQuery.objects.filter(times=30).values_list("count", flat=True))


def report_presence(server, came, left):
    """Publishes what a live server would."""
    queue_json_publish("presence", {"server": server, "came": came, "left": left})


def is_online(user):
    return bool(online([user]))


def enqueue_tasks(name, calls):
    with transaction.atomic():
        for arguments in calls:
            getattr(tasks, name).enqueue(*arguments)
