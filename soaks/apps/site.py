"""A web application: each request is a transaction with an insert and an event for one of three queues.

``gunicorn soaks.apps.site:application``. Each thread of the server numbers its events of each queue, so that who
reads the queue knows whether they came in the order of that thread's commits, and whether one is missing.
"""

import os
import threading

from django.core.wsgi import get_wsgi_application
from django.db import connection, transaction
from django.http import HttpRequest, HttpResponse
from django.urls import path

from postroom import Queue, queue_json_publish

QUEUES = [Queue(f"away-{number}", dict[str, int | str]) for number in range(3)]


class Session(threading.local):
    """What a thread has committed: how many events, and how many to each queue."""

    def __init__(self) -> None:
        self.name = f"{os.getpid()}-{threading.get_native_id()}"
        self.committed = 0
        self.numbers = [0] * len(QUEUES)


session = Session()


def enter(request: HttpRequest) -> HttpResponse:
    which = session.committed % len(QUEUES)
    queue, number = QUEUES[which], session.numbers[which] + 1
    event: dict[str, int | str] = {"session": session.name, "number": number}
    with transaction.atomic():
        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO entries VALUES (%s, %s, %s)", [queue.name, session.name, number])
        queue_json_publish(queue, event)
    session.committed += 1
    session.numbers[which] = number
    return HttpResponse("entered")


urlpatterns = [path("", enter)]
application = get_wsgi_application()
