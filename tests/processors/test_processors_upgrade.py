"""What 0.9 has stored for mail, push and errors is served, by the workers that its ``postroom deploy`` has printed.

The files ``stored_by_0_9`` hold the rows and the messages as that release wrote them. Never edit them."""

import json
import re
import time
from contextlib import closing
from datetime import UTC, datetime

import pytest

from postroom.base.wire.message import Message
from postroom.brokers.connect import connect
from testbed.database import sqlite_database
from testbed.waiting import STARTUP_TIMEOUT, TIMEOUT
from tests.processors.all_apps import BROKERS, PROJECT, open_shop

STORED_AT = 1799039407
"""When the files were written. Their times are moved to the present, because notifications and rows expire."""

MIGRATIONS = {
    "postroom_email": "0001",
    "postroom_errors": "0004",
    "inbound_mail": "0001",
    "postroom_push": "0002",
}
QUEUES = [
    *("email", "email_bulk"),
    *("browser_errors", "errors", "error_news"),
    *("inbound_mail", "inbound_mail_parsed"),
    *("push", "push_devices"),
]
DEPLOYMENTS = {
    "process_queue": ["process_queue --grace=8 --shared", "postroom relay"],
    "worker": ["postroom worker --grace=25 --shared"],
    "named_queues": [f"postroom worker --queue={' --queue='.join(QUEUES)}"],
}
"""The first two are the commands that 0.9 prints without and with ``--worker``. The last serves only its queues."""


def read_stored(name):
    text = (PROJECT / name).read_text()
    age = time.time() - STORED_AT
    text = re.sub(r"\b1799039\d{3}\.\d+", lambda moment: repr(float(moment[0]) + age), text)
    return re.sub(r"'2027-01-04 [\d:.]+'", f"'{datetime.now(UTC):%F %T}'", text)


@pytest.fixture(params=BROKERS)
def shop(request, tmp_path):
    """A shop that has run 0.9, and has migrated its database to this release."""
    with open_shop(request, tmp_path, sqlite_database(tmp_path / "site.db")) as shop:
        shop.call("migrate")
        for app, migration in MIGRATIONS.items():
            shop.call("migrate", app, migration)
        with closing(shop.database.connect()) as connection:
            connection.executescript(read_stored("stored_by_0_9.sql"))
        shop.call("migrate")
        with closing(connect(shop.broker)) as broker:
            for event in map(json.loads, read_stored("stored_by_0_9.jsonl").splitlines()):
                message = Message(event["id"], event["body"].encode(), event["headers"], event["published"])
                broker.declare(event["queue"])
                broker.publish(event["queue"], [message], 0, TIMEOUT)
        yield shop


def outcomes(shop):
    """Returns what the workers have done so far."""
    return {
        "mails": sorted(set(shop.mail_server.recipients())),
        "pushes": sorted((shown.title, shown.address[:7]) for shown in shop.push_services.received),
        "answers": sorted(shop.call("notes_of", 1)),
        "errors": [shop.call("count_errors", message) for message in ("Stored", "Waiting", "From a browser")],
        "chat": shop.notes("chat Stored"),
    }


def wait_for(shop, expected):
    shop.until(lambda: outcomes(shop) == expected, lambda: f"the outcomes are {outcomes(shop)}", STARTUP_TIMEOUT)


@pytest.mark.slow
@pytest.mark.parametrize("deployment", DEPLOYMENTS)
def test_the_workers_of_0_9_serve_its_work_and_new_work(shop, deployment):
    for command in DEPLOYMENTS[deployment]:
        shop.start(*command.split())
    phones = ["aaaaaaa", "android"]
    expected = {
        "mails": ["bulk0@example.com", "large@example.com", "ops@example.com", "single@example.com"],
        "pushes": [
            (title, phone) for title in ("Hello", "Score 1") for phone in phones
        ],  # It has replaced "Score 0".
        "answers": ["parsed", "unparsed"],
        "errors": [1, 1, 1],
        "chat": ["chat Stored"],
    }
    wait_for(shop, expected)

    mailing = [f"reader{number}@example.com" for number in range(20)]
    everybody = shop.call("add_users", "reader", "apns", 150)
    shop.call("send_mails", ["ada@example.com"])
    shop.call("send_mails_together", mailing)
    shop.call("send_push", 1, "A message")
    shop.call("send_push", everybody, "News")
    shop.call("answer_by_mail", 1, ["new"])
    shop.call("report_error", "Stored")
    pushes = [*(("A message", phone) for phone in phones), *[("News", "0000000")] * len(everybody)]
    expected["mails"] = sorted([*expected["mails"], "ada@example.com", *mailing])
    expected["pushes"] = sorted([*expected["pushes"], *pushes])
    expected["answers"] = ["new", "parsed", "unparsed"]
    expected["errors"] = [2, 1, 1]
    wait_for(shop, expected)
