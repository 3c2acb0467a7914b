"""No secret leaves through an error. Each kind has a marker, which is searched for in all that failures leave."""

import socket
import sqlite3
from contextlib import closing

import pytest
from cryptography.fernet import Fernet

from postroom.base.masking import MASK
from testbed.smtp import MailServer
from testbed.waiting import STARTUP_TIMEOUT
from tests import forked
from tests.apps.marked.markers import ENCRYPTED, OTHERS, marker, parts_of
from tests.core.consumer.conftest import anywhere
from tests.django_projects.projects import ROOT, environment
from tests.extensions.stores import stored_bytes
from tests.operate.health.alert_receivers import FAST_ALERTS_SCRIPT, webhook

__all__ = ["anywhere", "webhook"]

DEAD_LETTERS = {
    "plain": 12,
    "awaited": 12,
    "slow": 1,
    "once": 1,
    "batches": 2,
    "async_batches": 2,
    "steps": 1,
    "async_steps": 1,
    "email": 1,
}


class Site:
    """The project ``tests.apps.marked``. ``outputs`` has what each of its commands has printed."""

    def __init__(self, stage, smtp_port):
        self.stage = stage
        self.outputs = {}
        self.environment = environment(
            DJANGO_SETTINGS_MODULE="tests.apps.marked.settings",
            POSTROOM_BROKER=stage.url,
            POSTROOM_ENCRYPTION_KEYS=Fernet.generate_key().decode(),
            PYTHONPATH=str(ROOT),
            SMTP_PORT=str(smtp_port),
            STAGE_FOLDER=str(stage.folder),
            no_proxy="127.0.0.1",
        )

    def run(self, *words, **variables):
        finished = forked.run(["-m", *words], self.stage.folder, self.environment | variables)
        assert finished.returncode == 0, finished.stderr
        self.outputs[f"{' '.join(words)} {variables.keys()} {len(self.outputs)}"] = finished.stdout + finished.stderr
        return finished.stdout

    def web(self, function, **variables):
        return self.run("tests.apps.marked.web", function, **variables)

    def command(self, *words):
        return self.run("django", "postroom", *words)

    def stored_reports(self):
        with closing(sqlite3.connect(self.stage.folder / "site.db")) as database:
            return "\n".join(line for line in database.iterdump() if line.startswith('INSERT INTO "error'))


def leaks(places, kinds):
    """Returns the text around the first marker of each kind in each place."""
    found = {}
    for place, content in places.items():
        data = content.encode() if isinstance(content, str) else content
        for kind in kinds:
            for part in parts_of(kind):
                if (start := data.find(part.encode())) >= 0:
                    found[place, kind] = data[max(0, start - 200) : start + 50]
    return found


@pytest.mark.slow
def test_no_marker_is_in_any_store_log_or_report(anywhere, webhook, request):
    folder = anywhere.folder
    with MailServer(
        lambda stage, _: "550 5.1.1 no such user" if stage == "RCPT" else "", password=marker("setting")
    ) as server:
        site = Site(anywhere, server.port)
        ids = site.web("enqueue").split()
        variables = site.environment | {"IS_WORKER": "1", "POSTROOM_ALERTS": webhook.address}
        worker = anywhere.start(
            "-c", FAST_ALERTS_SCRIPT, "worker", "--app", "django", "--processes", "1", **variables
        )

        def dead_letters():
            return {queue: anywhere.broker.figures(queue).dead for queue in DEAD_LETTERS}

        anywhere.until(lambda: "consuming" in anywhere.log(), STARTUP_TIMEOUT)
        anywhere.until(lambda: dead_letters() == DEAD_LETTERS and (folder / "letters").exists(), STARTUP_TIMEOUT)
        site.web("ask")
        site.web("enqueue_wrongly")
        site.web("enqueue_correctly", POSTROOM_ENCRYPTION_KEYS="")
        with socket.socket() as deaf:  # It refuses connections, because it does not listen.
            deaf.bind(("127.0.0.1", 0))
            for scheme in ("postgresql", "amqp"):
                url = f"{scheme}://shop:{marker('broker')}@127.0.0.1:{deaf.getsockname()[1]}/shop"
                site.web("enqueue_correctly", POSTROOM_BROKER=url, POSTROOM_PUBLISH_TIMEOUT="0.5")
        anywhere.until(lambda: ("once", "dead-letters") in webhook.problems and anywhere.empty("errors"))
        for job_id in (ids[0], *ids[-2:]):
            assert MASK in site.command("job", job_id)
        assert anywhere.stop(worker) == 0

    shown = {name: (folder / name).read_text() for name in ("sentry", "own.log", "spans", "letters")}
    shown |= {"log": anywhere.log(), "alerts": repr(webhook.bodies), "reports": site.stored_reports()}
    assert [place for place, text in shown.items() if MASK not in text] == []
    assert '"vars"' in shown["sentry"]
    assert leaks(shown | site.outputs, (*ENCRYPTED, *OTHERS)) == {}

    stored = dict(enumerate(stored_bytes(anywhere, request)))
    assert leaks(stored, ["mail"])  # The dead letter of the mail has its text, so the search reaches the broker.
    assert leaks(stored, (*ENCRYPTED, "broker", "setting")) == {}
