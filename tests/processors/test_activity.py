"""``postroom.processors.activity`` in a process of its own. The example chat has the other tests."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from postroom.brokers.connect import connect
from testbed.waiting import TIMEOUT

SITE = """
import django
from django.conf import settings

settings.configure(
    INSTALLED_APPS=["postroom.django", "postroom.processors.activity"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    POSTROOM={"BROKER": "sqlite:///queues.db"},
)
django.setup()

from django.test.utils import setup_test_environment, teardown_test_environment
from postroom.processors.activity.record import record_view

"""
IN_A_TEST = "setup_test_environment(); record_view('/'); teardown_test_environment()"
IN_TWO_PROCESSES = "record_view('/'); import os; os.fork()"
BROKER_AWAY = """
import sys

from postroom import around_publish
from postroom.errors import NotPublished
from postroom.processors import publisher

@around_publish
def refuse(*_):
    print("refused", file=sys.stderr)
    raise NotPublished("the broker is away")
    yield

publisher.EXIT_RETRY_TIMEOUT = 0.1
record_view("/")
"""


def run(code: str, folder: Path) -> str:
    """What a process of the site says."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("POSTROOM", "DJANGO"))}
    result = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", SITE + code],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )
    assert result.returncode == 0, result.stderr
    return result.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "published"),
    [(IN_TWO_PROCESSES, 1), (IN_A_TEST, 0)],
    ids=["fork", "test"],
)
def test_views_are_published_once_at_the_end_but_not_those_of_a_test(
    code: str, published: int, tmp_path: Path
) -> None:
    assert run(code, tmp_path) == ""
    broker = connect(f"sqlite:///{tmp_path}/queues.db")
    assert broker.figures("user_activity").ready == published
    broker.close()


@pytest.mark.slow
def test_what_is_lost_because_the_process_ends_is_in_the_log(tmp_path: Path) -> None:
    output = run(BROKER_AWAY, tmp_path)
    assert "page views wait in memory until they can be enqueued" in output
    assert "page views were lost, because this process ended before 1 jobs could be enqueued" in output
    assert output.count("refused\n") <= 3  # there is a pause between the tries
