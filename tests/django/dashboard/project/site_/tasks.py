"""A task of Django's, which the dashboard names by its function."""

from django.tasks import task


@task
def add(a: int, b: int) -> int:
    return a + b
