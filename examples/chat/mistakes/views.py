"""A page that fails, and has a job fail too, to see both at /errors/. And a slow one, to see why at
/slow-queries/."""

from django.db import connection
from django.http import HttpRequest, HttpResponse

from mistakes.queues import mistakes
from postroom import queue_json_publish
from teams.models import Message


def mistake(request: HttpRequest) -> HttpResponse:
    password = request.GET.get("password", "correct horse")
    queue_json_publish(mistakes, len(password))
    raise LookupError("this page does not exist yet")


COUNT = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000000) SELECT count(*) FROM n"


def slow(request: HttpRequest) -> HttpResponse:
    with connection.cursor() as cursor:
        cursor.execute(COUNT)
    names = {message.author.name for message in Message.objects.all()[:100]}  # one query for each message
    return HttpResponse(f"This took a while. {len(names)} people have written messages.", content_type="text/plain")
