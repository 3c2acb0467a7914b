from contextlib import nullcontext

from django.core.management import call_command
from django.db import connection, transaction
from django.tasks import task

from postroom import job


def query() -> None:
    with connection.cursor() as cursor:
        cursor.execute("SELECT 'own'")


@job
def plain() -> None:
    query()


@job(once=True)
def once() -> None:
    query()


@job(keep_results=60)
def kept() -> None:
    query()


@task
def django_task() -> None:
    query()


def requests(name: str, number: int, *, is_atomic: bool = True) -> None:
    call_command("migrate", verbosity=0)
    for _ in range(number):
        with transaction.atomic() if is_atomic else nullcontext():
            query()
            globals()[name].enqueue()
