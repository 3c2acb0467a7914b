"""``search``, ``dead`` and ``peek`` select the same jobs with the same flags."""

import json
import time

import pytest

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.brokers.connect import connect
from postroom.cli.main import main
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import store_of
from testbed.waiting import TIMEOUT

pytestmark = pytest.mark.usefixtures("own_registry")

JOBS = {
    # id: name, error, recipient, age in hours
    "a": ("shop.mail", "ConnectionError: status 503", "ada@example.com", 1),
    "b": ("shop.mail", "KeyError: 'team'", "nada@example.com", 1),
    "c": ("shop.pay", "ConnectionError: status 503", "eve@example.org", 5),
}
LISTS = [
    "dead list mails",
    "peek mails",
    "peek mails --delayed",
    *(f"search --state {state}" for state in ("dead", "ready", "retrying", "finished")),
]


@pytest.fixture
def run(tmp_path, capsys):
    """Stores each of ``JOBS`` as ready, retrying, dead and finished, and returns a function that runs a command."""
    url = f"sqlite:///{tmp_path}/postroom.db"
    broker = connect(url)
    broker.declare("mails")
    for job_id, (name, error, recipient, hours) in JOBS.items():
        moment = time.time() - hours * 3600
        body = json.dumps({"to": recipient}).encode()
        headers = {h.NAME: name, h.LAST_ERROR: error, h.ATTEMPTS: 1, h.FIRST_FAILED: moment}
        for delay in (0, 600):
            broker.publish("mails", [Message(job_id, body, headers, moment)], delay, TIMEOUT)
        broker.add_dead("mails", [Message(job_id, body, headers | {h.DIED: moment}, moment)])
        attempt = RecordedAttempt("mails", job_id, moment, 0.5, "failed", name=name, error=error, payload=body)
        store_of(broker).add([attempt])
    broker.close()

    def run(*words, status=0):
        assert main([*words, "--broker", url]) == status
        return capsys.readouterr()

    return run


def listed_ids(run, command, *flags):
    lines = run(*command.split(), *flags, "--json").out.splitlines()
    return "".join(sorted(json.loads(line)["id"] for line in lines))


@pytest.mark.parametrize(
    ("flags", "ids"),
    [
        ([], "abc"),
        (["--name", "shop.m*"], "ab"),
        (["--error", "STATUS 50"], "ac"),
        (["--payload", "example.co"], "ab"),
        (["--payload", "Ada@example.com"], "a"),
        (["--since", "2h"], "ab"),
        (["--until", "2h"], "c"),
        (["--error", "503", "--payload", ".org", "--name", "shop.*"], "c"),
    ],
    ids=str,
)
def test_a_filter_selects_the_same_jobs_in_every_command(run, flags, ids):
    assert {command: listed_ids(run, command, *flags) for command in LISTS} == dict.fromkeys(LISTS, ids)


def test_peek_counts_only_the_jobs_that_match(run):
    assert listed_ids(run, "peek mails", "--name", "shop.pay", "-n", "1") == "c"


@pytest.mark.parametrize("command", ["dead drop", "search --drop"])
def test_a_part_of_a_value_deletes_nothing(run, command):
    run(*command.split(), "--payload", "example", "--yes")
    assert listed_ids(run, "dead list mails") == "abc"
    run(*command.split(), "--payload", "eve@example.org", "--yes")
    assert listed_ids(run, "dead list mails") == "ab"


@pytest.mark.parametrize("flag", ["--name", "--error", "--payload"])
@pytest.mark.parametrize("command", ["dead drop mails", "search --queue mails --drop"])
def test_an_empty_filter_does_not_select_every_job(run, command, flag):
    assert f"{flag} is empty" in run(*command.split(), flag, "", "--yes", status=2).err
    assert listed_ids(run, "dead list mails") == "abc"
