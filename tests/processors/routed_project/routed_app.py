"""The project's own code, which the bundled apps call."""

from django.tasks import task
from django.urls import include, path

from postroom import job

reminders: list[int] = []
senders: list[str] = []

urlpatterns = [
    path(f"{app}/", include(f"postroom.processors.{app}.urls"))
    for app in ("activity", "email", "errors", "push", "slow_queries")
]


@task
def greet(address: str) -> str:
    return f"Hello, {address}"


@job
def remind(number: int) -> None:
    reminders.append(number)


def receive(schedule, mail):
    """Appends the mail's text to the schedule's name, and fails after that the first time."""
    schedule.name += f" {mail.text}"
    schedule.save()
    senders.append(mail.user.username)
    if len(senders) == 1:
        raise ConnectionError


def audiences(users):
    return {"everyone": users}
