"""Workers' log records are formatted like the consumer's, unless the application configures logging."""

import json
import re
import time
from datetime import UTC, datetime
from typing import Any

import pytest

from tests.core.consumer.stage import ROOT, Stage

APP = "tests.apps.talkative"
PLACES = pytest.mark.parametrize("place", [(), ("--in-process",)], ids=["executor", "in process"])


def lines(stage: Stage) -> list[dict[str, Any]]:
    return [json.loads(line) for line in stage.log().splitlines() if line != "printed"]


@pytest.mark.medium
@PLACES
def test_every_line_is_json(stage: Stage, place: tuple[str, ...]) -> None:
    packages = stage.folder / "site-packages"
    packages.mkdir()
    (packages / "noisy.py").write_text(
        "import logging\n"
        "def talk():\n"
        "    log = logging.getLogger('noisy')\n"
        "    log.addHandler(logging.NullHandler())\n"
        "    log.info('a request was sent')\n"
        "    log.warning('a library warns')\n"
    )
    (event,) = stage.publish("talks", 7)
    path = f"{packages}:{ROOT}/src:{ROOT}"
    consumer = stage.consumer("--queue", "talks", "--json", *place, app=APP, NOISY="1", PYTHONPATH=path)
    stage.until(lambda: '"the end"' in stage.log() and stage.empty("talks"))
    assert stage.stop(consumer) == 0
    line_by_message = {line["message"]: line for line in lines(stage)}
    assert place or line_by_message["from start"]["queue"] == "talks"
    known = ("an info of 7", "without a logger", "an exception", "a library warns", "the end")
    threads = () if place else ("from a thread", "from a pool")
    for message in (*known, *threads):
        assert (line_by_message[message]["queue"], line_by_message[message]["event"]) == ("talks", event)
    assert "from a thread" in line_by_message
    assert line_by_message["an info of 7"]["level"] == "info"
    assert line_by_message["an info of 7"]["logger"] == APP
    assert line_by_message["an exception"]["exception"].endswith("ValueError: two\nlines")
    assert any("UserWarning: old code" in message for message in line_by_message)
    assert any(message.startswith("does not fit") for message in line_by_message)
    assert any("ZeroDivisionError" in line.get("exception", "") for line in line_by_message.values())
    assert "a request was sent" not in line_by_message
    assert "never" not in line_by_message


@pytest.mark.medium
def test_lines_have_time_queue_and_event(stage: Stage) -> None:
    (one,) = stage.publish("talks", 7)
    batch = stage.publish("talks_in_batches", 1, 2, 3)
    tasks = stage.publish("talks_in_tasks", *range(5))
    consumer = stage.consumer("--all", app=APP)
    stage.until(lambda: all(map(stage.empty, ("talks", "talks_in_batches", "talks_in_tasks"))))
    assert stage.stop(consumer) == 0
    wanted = [
        "info talks from start",
        f"info talks {one} an info of 7",
        f"info talks_in_batches {batch[0]} and 2 more: a batch",
    ]
    for number, event in enumerate(tasks):
        wanted += [f"info talks_in_tasks {event} {what} {number}" for what in ("task", "thread of task")]
    for text in wanted:
        assert len(re.findall(rf"^\d{{4}}-\d\d-\d\d \d\d:\d\d:\d\d {text}$", stage.log(), re.MULTILINE)) == 1, text


@pytest.mark.medium
@PLACES
def test_a_printed_line_stays_whole_if_python_is_unbuffered(stage: Stage, place: tuple[str, ...]) -> None:
    stage.publish("prints_in_parts", 7)
    stage.start(
        "-m", "postroom", stage.command, "--app", APP, "--queue", "prints_in_parts", *place, PYTHONUNBUFFERED="1"
    )
    stage.until(lambda: "in two parts" in stage.log())
    assert "one line in two parts" in stage.log().splitlines()


@pytest.mark.medium
@PLACES
@pytest.mark.parametrize("how", ["basicConfig", "a handler"])
def test_the_applications_own_logging_wins(stage: Stage, how: str, place: tuple[str, ...]) -> None:
    stage.publish("talks", 7)
    consumer = stage.consumer("--queue", "talks", *place, app=APP, TALKS_ITSELF=how)
    stage.until(lambda: "the end" in stage.log() and stage.empty("talks"))
    assert stage.stop(consumer) == 0
    assert [line for line in stage.log().splitlines() if "an info of 7" in line] == ["MINE an info of 7"]
    assert [line for line in stage.log().splitlines() if "from start" in line] == ["MINE from start"]


SETTINGS = """
import os
DEBUG = "DEBUG" in os.environ
SECRET_KEY = "x"
TIME_ZONE = "Pacific/Kiritimati"
INSTALLED_APPS = ["postroom.django", "till"]
if "OWN" in os.environ:
    LOGGING = {
        "version": 1,
        "disable_existing_loggers": False,
        "formatters": {"own": {"format": "MINE %(message)s"}},
        "handlers": {"console": {"class": "logging.StreamHandler", "formatter": "own"}},
        "root": {"handlers": ["console"], "level": "INFO"},
    }
"""
WORKERS = """
import logging
from postroom import assign_queue

@assign_queue("sales")
def sell(event: int) -> None:
    logging.getLogger("till").info("sold")
    logging.getLogger("django.request").warning("Not found")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "environment",
    [{}, {"DEBUG": "1"}, {"OWN": "1"}],
    ids=["default", "debug", "own"],
)
def test_lines_logged_in_django_name_their_queue_and_event(stage: Stage, environment: dict[str, str]) -> None:
    (stage.folder / "till").mkdir()
    for name, text in {"till_settings.py": SETTINGS, "till/__init__.py": "", "till/workers.py": WORKERS}.items():
        (stage.folder / name).write_text(text)
    (event,) = stage.publish("sales", 7)
    environment |= {"DJANGO_SETTINGS_MODULE": "till_settings", "PYTHONPATH": f"{stage.folder}:{ROOT}/src"}
    consumer = stage.consumer("--all", app="django", TZ="UTC", **environment)
    stage.until(lambda: "Not found" in stage.log() and stage.empty("sales"))
    assert stage.stop(consumer) == 0
    log_lines = [line for line in stage.log().splitlines() if line.endswith(("sold", "Not found"))]
    if "OWN" in environment:
        assert log_lines == ["MINE sold", "MINE Not found"]
        return
    assert [line[20:] for line in log_lines] == [f"info sales {event} sold", f"warning sales {event} Not found"]
    # Django changes the executor's time zone, where it is 14 hours later.
    written = datetime.strptime(log_lines[0][:19], "%Y-%m-%d %H:%M:%S").replace(tzinfo=UTC)
    assert abs(time.time() - written.timestamp()) < 3600
