"""Invitations through a mail server that fails one in ten, at a random stage of the session: it is busy (421, 450),
refuses the mail (550), cuts the connection, also after it has accepted the mail, or says nothing more.

Held if every recipient gets exactly one Message-ID, exactly the refused mails are dead letters, with the server's
words, and a single mail does not wait for the invitations that were published before it.

The refusal names no recipient, so the worker buries a mail only once others go through. A second mailing follows the
invitations, because the last of them may be too few to show that.
"""

import random
import time
from collections import defaultdict

from aiosmtpd.smtp import Envelope

from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.brokers.interface.dead_letters import SweepAction
from testbed.result import Result, progress
from testbed.scene import Scene, scene, until
from testbed.smtp import CUT, SILENT, MailServer
from testbed.waiting import STARTUP_TIMEOUT

QUEUE = "email_bulk"
REFUSED = "550 5.7.1 we do not want this"
FAULTS = ("421 4.3.2 closing", "450 4.2.1 busy", REFUSED, CUT, SILENT)
STAGES = {CUT: ["RCPT", "DATA", "sent"], SILENT: ["RCPT"]}  # After DATA, the client would wait for ten minutes.


def run(broker: str, short: bool = False) -> Result:
    """1,000 invitations, and silence of 5 s, after which the client gives up; 100 and 1 s in the short form."""
    result = Result(f"mail-out on {broker}")
    faults = Faults(100 if short else 1000)
    with scene(broker) as here, MailServer(faults) as server:
        _soak(here, server, faults, "1" if short else "5", result)
    return result


class Faults:
    """One guest in ten has a fault: once, or always if it is a refusal."""

    def __init__(self, guests: int) -> None:
        dice = random.Random(7)
        self.guests = {f"guest{number}@example.com" for number in range(guests)}
        unlucky = dice.sample(sorted(self.guests), guests // 10)
        self._faults = {address: FAULTS[number % len(FAULTS)] for number, address in enumerate(unlucky)}
        self._stages = {
            address: dice.choice(STAGES.get(fault, ["RCPT", "DATA"])) for address, fault in self._faults.items()
        }
        self.refused = {address for address, fault in self._faults.items() if fault == REFUSED}
        self.twice = sum(self._stages[address] == "sent" for address in self._faults)

    def __call__(self, stage: str, mail: Envelope) -> str:
        """What the server does at this stage."""
        address = mail.rcpt_tos[-1] if mail.rcpt_tos else ""
        if self._stages.get(address) != stage:
            return ""
        return self._faults[address] if address in self.refused else self._faults.pop(address, "")


def _soak(here: Scene, server: MailServer, faults: Faults, timeout: str, result: Result) -> None:
    site = {
        "DJANGO_SETTINGS_MODULE": "soaks.apps.invitations.settings",
        "MAIL_PORT": str(server.port),
        "MAIL_TIMEOUT": timeout,
    }

    def run_module(module: str, *arguments: str) -> None:
        if here.start("-m", module, *arguments, **site).wait(STARTUP_TIMEOUT) != 0:
            raise RuntimeError(f"{module} failed:\n{here.log()[-3000:]}")

    run_module("django", "migrate", "-v0")
    run_module("soaks.apps.invitations.invite", str(len(faults.guests)))
    progress("the invitations are published")
    started = time.monotonic()
    consumer = here.start("-m", "postroom", "worker", "--all", "--app", "django", **site)
    broker = here.broker()

    arriving = 2 + len(faults.guests) - len(faults.refused) + faults.twice
    have_all_arrived = until(lambda: len(server.received) >= arriving, 600)
    run_module("soaks.apps.invitations.remind")
    ended = have_all_arrived and until(lambda: broker.figures(QUEUE).dead >= len(faults.refused), 120)
    result.note(seconds=round(time.monotonic() - started, 1), sessions=server.sessions)
    statuses = here.stop([consumer])
    ids = defaultdict(set)
    for mail in server.received:
        ids[mail.recipients[0]].add(mail.header("Message-ID"))
    waited_for = [mail.recipients[0] for mail in server.received].index("single@example.com")
    result.at_most("invitations_before_the_single_mail", waited_for, len(faults.guests) / 4)
    del ids["first@example.com"], ids["single@example.com"]
    reasons: list[str] = []
    broker.sweep_dead(QUEUE, lambda letter: _keep(reasons, letter))
    if not ended or any(statuses):
        progress(here.log()[-6000:])
    result.at_most("publishing_seconds", float(here.effects("seconds")[0]), 0.5 if len(faults.guests) == 1000 else 60)
    result.at_most("missing", len(faults.guests - faults.refused - ids.keys()), 0)
    result.at_most("refused_but_received", len(faults.refused & ids.keys()), 0)
    result.at_most("different_message_ids", len(ids) - len({each for found in ids.values() for each in found}), 0)
    result.at_most("second_message_ids", sum(len(found) - 1 for found in ids.values()), 0)
    result.at_most("wrong_dead_letters", abs(len(reasons) - len(faults.refused)), 0)
    result.at_least("with_the_servers_words", sum(REFUSED in reason for reason in reasons), len(faults.refused))
    result.at_most("bad_exits", sum(status != 0 for status in statuses), 0)


def _keep(reasons: list[str], letter: Message) -> SweepAction:
    reasons.append(h.text(letter.headers, h.REASON))
    return SweepAction.KEEP
