"""Sends 200 invitations through a mail server that takes half a second for each. As soon as they are enqueued,
another process sends a password reset. No option is set.

- ``loop``: the email app, with ``send_mail`` in a loop.
- ``bulk``: the email app, with one call of ``send_messages``.
- ``each``: the email app, with a ``@job`` for each recipient that calls ``send_mail``. The reset is sent directly,
  once these jobs have run.
- ``job``: a ``@job`` that calls Django's SMTP backend.
- ``dramatiq``: an actor that does the same, on RabbitMQ whatever Postroom's broker is. It has 16 threads, which is
  its default on two cores.

Each time lasts from the first call in the sending process to the arrival of its last mail. The workers are idle at
that call, and have not sent a mail before.
"""

import subprocess
import time
from contextlib import ExitStack

from testbed.rabbit import RabbitNode
from testbed.result import Result, progress
from testbed.scene import Scene, scene, until
from testbed.smtp import MailServer
from testbed.waiting import STARTUP_TIMEOUT, TIMEOUT, eventually

from .bench import PYTHON, Figures, python_version

APP = "benchmarks.apps.invitations"
WAYS_OF_THE_APP = ("loop", "bulk", "each")
DRAMATIQ_PROCESSES = 2
RESET_RECIPIENT = "forgetful@example.com"

INVITATIONS, SECONDS_PER_MAIL = 200, 0.5
SHORT_INVITATIONS, SHORT_SECONDS_PER_MAIL = 20, 0.05

SECONDS_TO_DRAMATIQ = 1.2
RESET_SECONDS = 2.0


def run(broker: str, short: bool = False) -> Result:
    """The short form only shows that all mails of Postroom's ways arrive."""
    result = Result(f"mail on {broker}")
    result.note(python=python_version(PYTHON))
    invitations = SHORT_INVITATIONS if short else INVITATIONS
    seconds_per_mail = SHORT_SECONDS_PER_MAIL if short else SECONDS_PER_MAIL
    brokers = dict.fromkeys((*WAYS_OF_THE_APP, "job"), broker)
    if not short:
        brokers["dramatiq"] = "rabbitmq"

    measured = {}
    with ExitStack() as stack:
        node = stack.enter_context(RabbitNode()) if "rabbitmq" in brokers.values() else None
        for way, kind in brokers.items():
            with (
                scene(node if kind == "rabbitmq" else kind) as here,
                MailServer(seconds_per_mail=seconds_per_mail) as server,
            ):
                measured[way] = _measure(here, server, way, invitations)
            progress(f"{way}: {measured[way]}")

    result.note(**measured)
    result.at_most("doubled", sum(figures["mails"] - invitations - 1 for figures in measured.values()), 0)
    if not short:
        for way in WAYS_OF_THE_APP:
            ratio = measured[way]["seconds"] / measured["dramatiq"]["seconds"]
            result.at_most(f"{way}_to_dramatiq", ratio, SECONDS_TO_DRAMATIQ)
            result.at_most(f"{way}_reset_seconds", measured[way]["reset_seconds"], RESET_SECONDS)
    return result


def _measure(here: Scene, server: MailServer, way: str, invitations: int) -> Figures:
    """Raises RuntimeError if a mail does not arrive."""
    site = {"DJANGO_SETTINGS_MODULE": f"{APP}.settings", "MAIL_PORT": str(server.port), "WAY": way}
    worker = _start_worker(here, way, site)
    inviter = here.talk_to("-m", APP, python=PYTHON, **site)
    if way == "each":
        site["WAY"] = "loop"
    resetter = here.talk_to("-m", APP, python=PYTHON, **site)
    for sender in (inviter, resetter):
        sender.stdout.readline()
    time.sleep(3)  # The worker's start is not part of the measurement.

    guests = [f"guest{number}@example.com" for number in range(invitations)]
    invited_at = _send(inviter, guests)
    enqueue_seconds = time.time() - invited_at
    if way == "each":
        eventually(lambda: here.log().count("mail is enqueued") >= invitations, here.log)
    reset_at = _send(resetter, [RESET_RECIPIENT])

    def missing() -> set[str]:
        return {*guests, RESET_RECIPIENT} - {mail.recipients[0] for mail in server.received}

    if not until(lambda: not missing(), invitations * server.seconds_per_mail + TIMEOUT, pause=0.2):
        raise RuntimeError(f"{len(missing())} mails of the way {way} have not arrived:\n{here.log()[-3000:]}")
    worker.terminate()
    worker.wait(TIMEOUT)
    arrivals = {mail.recipients[0]: mail.at for mail in server.received}
    return {
        "seconds": round(max(arrivals[guest] for guest in guests) - invited_at, 2),
        "reset_seconds": round(arrivals[RESET_RECIPIENT] - reset_at, 2),
        "enqueue_seconds": round(enqueue_seconds, 2),
        "mails": len(server.received),
        "most_connections": server.most_connections,
        "all_connections": server.sessions,
    }


def _start_worker(here: Scene, way: str, site: dict[str, str]) -> subprocess.Popen[bytes]:
    if way == "dramatiq":
        worker = here.start_program(PYTHON, "-m", "dramatiq", f"{APP}.jobs", f"-p{DRAMATIQ_PROCESSES}", **site)
        eventually(
            lambda: here.log().count("Worker process is ready") == DRAMATIQ_PROCESSES, here.log, STARTUP_TIMEOUT
        )
        return worker
    if here.start_program(PYTHON, "-m", "django", "migrate", "-v0", **site).wait(STARTUP_TIMEOUT):
        raise RuntimeError(f"migrate has failed:\n{here.log()[-3000:]}")
    worker = here.start_program(PYTHON, "-m", "django", "postroom", "worker", **site)
    eventually(lambda: ": consuming " in here.log(), here.log, STARTUP_TIMEOUT)
    return worker


def _send(sender: subprocess.Popen[str], recipients: list[str]) -> float:
    """Waits until the process has enqueued the mails, and returns the time at which it began."""
    print(*recipients, file=sender.stdin, flush=True)
    return float(sender.stdout.readline())
