"""The shop as its operator sees it: the dashboard, the commands, and a worker that has finished some calls."""

import io
import itertools
import json
import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from html.parser import HTMLParser
from typing import NamedTuple

import pytest
from checks.apis import APIS, Api
from django.conf import settings
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client, override_settings

from testbed.waiting import CHILD_ENVIRONMENT, TIMEOUT, eventually

NOTE = "Gift for Mallory"
"""The argument of ``charge`` that is not an id."""

CALLS_OF_A_KIND = 6
"""How many finished calls the tests of one class can take, for each API and kind."""

customer_ids = itertools.count(4711001)


@pytest.fixture(scope="module", autouse=True)
def database(django_db_blocker) -> Iterator[None]:
    """Lets the tests use the project's own database, without a transaction, so that the worker sees their rows."""
    with django_db_blocker.unblock():
        call_command("migrate", verbosity=0)
        yield


@pytest.fixture
def dashboard() -> Client:
    client = Client()
    client.force_login(User.objects.get_or_create(username="grace", is_staff=True, is_superuser=True)[0])
    return client


class Form(HTMLParser):
    """The form at a URL. ``values`` is what a browser would post, and ``choices`` names the fields that are chosen
    from a list, with the values that each offers."""

    def __init__(self, dashboard: Client, url: str) -> None:
        super().__init__()
        self._dashboard = dashboard
        self._url = url
        self._field = ""
        self.values: dict[str, str] = {}
        self.choices: dict[str, list[str]] = defaultdict(list)
        page = dashboard.get(url)
        assert page.status_code == 200, page.text
        self.feed(page.text)

    def handle_starttag(self, tag: str, attributes: list) -> None:
        attribute = dict(attributes)
        if tag == "input" and attribute.get("type") == "hidden":
            self.values[attribute["name"]] = attribute["value"]
        elif tag in ("textarea", "select") and attribute["name"].startswith("argument-"):
            self._field = attribute["name"]
        elif tag == "option" and self._field:
            self.choices[self._field.removeprefix("argument-")].append(attribute["value"])
            if "selected" in attribute or self._field not in self.values:
                self.values[self._field] = attribute["value"]

    def handle_data(self, text: str) -> None:
        if self._field and self.lasttag == "textarea":
            self.values[self._field] = text.removeprefix("\n")

    def handle_endtag(self, tag: str) -> None:
        if tag in ("textarea", "select"):
            self._field = ""

    def submit(self, **arguments: object):
        entered = {f"argument-{name}": text for name, text in arguments.items()}
        return self._dashboard.post(self._url, self.values | entered)


class Answer(NamedTuple):
    status: int
    output: str
    errors: str


def command(*words: str) -> Answer:
    """Runs ``manage.py postroom`` in this process."""
    output, errors = io.StringIO(), io.StringIO()
    status = 0
    try:
        call_command("postroom", *words, stdout=output, stderr=errors)
    except SystemExit as stop:
        status = stop.code
    return Answer(status, output.getvalue(), errors.getvalue())


def search(*words: str) -> list[dict]:
    answer = command("search", *words, "--json")
    assert answer.status == 0, answer.errors
    return [json.loads(line) for line in answer.output.splitlines()]


class Call(NamedTuple):
    customer_id: int
    queue: str
    id: str

    @property
    def page_url(self) -> str:
        return f"/queues/event/{self.queue}/?id={self.id}"

    @property
    def again_url(self) -> str:
        return f"/queues/enqueue/{self.queue}/?again={self.id}"


class FinishedCalls:
    """Calls that have ended, each for a customer of its own. They are enqueued together, because a worker writes the
    history only once a second."""

    def __init__(self) -> None:
        self._calls: dict[tuple[Api, str, bool], list[Call]] = defaultdict(list)
        for api, _ in itertools.product(APIS.values(), range(CALLS_OF_A_KIND)):
            self._enqueue(api, "export")
            self._enqueue(api, "export", by_keyword=True)
            self._enqueue(api, "charge", NOTE)
            self._enqueue(api, "refund")

    def _enqueue(self, api: Api, name: str, *args: object, by_keyword: bool = False) -> None:
        customer_id = next(customer_ids)
        if by_keyword:
            job_id = api.enqueue(name, customer_id=customer_id)
        else:
            job_id = api.enqueue(name, customer_id, *args)
        self._calls[api, name, by_keyword].append(Call(customer_id, api.queue(name), job_id))

    def are_recorded(self) -> bool:
        endings = search("--outcome", "succeeded", "-n", "1000") + search("--outcome", "dead", "-n", "1000")
        recorded_ids = {ending["id"] for ending in endings}
        return all(call.id in recorded_ids for calls in self._calls.values() for call in calls)

    def take(self, api: Api, name: str, *, by_keyword: bool = False) -> Call:
        """Returns a call that no other test gets."""
        calls = self._calls[api, name, by_keyword]
        assert calls, "increase CALLS_OF_A_KIND"
        return calls.pop()


@pytest.fixture(scope="class")
def finished(level: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[FinishedCalls]:
    """Starts a worker on a new broker, with this level of ``keep_details``. It runs until the class's last test."""
    folder = tmp_path_factory.mktemp("broker")
    configured = {**settings.POSTROOM, "BROKER": f"sqlite:///{folder}/postroom.db", "KEEP_DETAILS": level}
    variables = {"POSTROOM_BROKER": configured["BROKER"], "POSTROOM_KEEP_DETAILS": level, **CHILD_ENVIRONMENT}
    log = folder / "worker.log"
    with override_settings(POSTROOM=configured), log.open("w") as output:
        worker = subprocess.Popen(
            [sys.executable, "-m", "django", "postroom", "worker", "--settings", "shop.settings"],
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
        try:
            calls = FinishedCalls()
            eventually(calls.are_recorded, log.read_text)
            yield calls
        finally:
            worker.terminate()
            worker.wait(TIMEOUT)
