"""Who is blamed for refusals in unknown words. The mailers are real. The provider, the queue and the clock are
simulated, so that a limit can last a day."""

import heapq
import random
import smtplib
import string
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, ClassVar

import pytest
from django.core.mail.backends.base import BaseEmailBackend

from postroom import Bury
from postroom.processors.breaker import Paused
from postroom.processors.email.mailer import MailboxUnavailable, Mailer
from postroom.processors.email.queues import MAX_WAIT, Mail
from postroom.processors.email.throttle import Throttle

HOUR, DAY = 3600, 86400
UNKNOWN_USER = smtplib.SMTPRecipientsRefused({"": (550, "Empfänger unbekannt".encode())})


class Backend(BaseEmailBackend):
    provider: ClassVar[Callable[[str], None]]

    def send_messages(self, messages: Any) -> int:
        Backend.provider(messages[0].to[0])
        return 1


@dataclass
class Site:
    """Workers that take turns at random. ``sent`` and ``buried`` have the time for each address."""

    now: float = 0.0
    refusals: int = 0
    sent: dict[str, float] = field(default_factory=dict)
    buried: dict[str, float] = field(default_factory=dict)

    def run(self, due: dict[str, float], refusal_for: Callable[[str], Exception | None], workers: int) -> None:
        def provider(address: str) -> None:
            self.now += 0.05
            error = refusal_for(address)
            if error is not None:
                self.refusals += 1
                raise error.with_traceback(None)
            self.sent[address] = self.now

        Backend.provider = provider
        mailers = [Mailer("", Throttle()) for _ in range(workers)]
        queue = sorted((at, address) for address, at in due.items())
        first_failed: dict[str, float] = {}
        while queue and self.now < MAX_WAIT:
            at, address = heapq.heappop(queue)
            self.now = max(self.now, at) + 0.001
            mail = Mail(address, to=[address], is_single=address.startswith("single"))
            try:
                random.choice(mailers).send(mail, address, self.now - first_failed.get(address, self.now))
            except Bury:
                self.buried[address] = self.now
            except (Paused, MailboxUnavailable, smtplib.SMTPException) as error:
                waited = self.now - first_failed.setdefault(address, self.now)
                delay = max(getattr(error, "seconds", 30), waited / 10)
                heapq.heappush(queue, (self.now + delay, address))
        for mailer in mailers:
            mailer.close()


@pytest.fixture
def site(settings, monkeypatch):
    site = Site()
    settings.EMAIL_QUEUE_BACKEND = f"{__name__}.Backend"
    monkeypatch.setattr(time, "monotonic", lambda: site.now)
    state = random.getstate()
    random.seed(0)
    yield site
    random.setstate(state)


def unknown_refusal() -> Exception:
    words = " ".join("".join(random.choices(string.ascii_letters + "äßя", k=6)) for _ in range(5))
    code, status = random.choice([(550, ""), (554, ""), (550, "5.7.1 "), (550, "5.4.6 "), (451, "4.7.1 ")])
    text = (status + words).encode()
    return random.choice(
        [
            smtplib.SMTPSenderRefused(code, text, "shop@example.com"),
            smtplib.SMTPRecipientsRefused({"": (code, text)}),
            smtplib.SMTPDataError(code, text),
        ]
    )


@pytest.mark.parametrize("seed", [*range(40), 250])
def test_no_mail_is_buried_for_a_limit_in_unknown_words(site, seed):
    random.seed(seed)
    refusal = unknown_refusal()
    limit, window = random.choice([(2, 1), (10, 1), (5, 60), (20, 60), (20, HOUR), (30, DAY)])
    is_sliding = random.random() < 0.5
    offset = random.uniform(0, window)

    def refusal_for(address):
        start = site.now - (window if is_sliding else (site.now + offset) % window)
        return refusal if sum(at > start for at in site.sent.values()) >= limit else None

    # The mails come all at once, or at a rate near the limit.
    seconds = random.choice([0, 0.3, 0.8, 1]) * 60 * window / limit
    due = {f"{random.choice(['single', 'guest'])}{n}@example.com": random.uniform(0, seconds) for n in range(60)}
    site.run(due, refusal_for, workers=random.choice([1, 2, 4]))
    assert site.buried == {}
    assert site.sent.keys() == due.keys()


def refuse_the_dead(address):
    return UNKNOWN_USER if address.startswith("dead") else None


@pytest.mark.parametrize("workers", [1, 3])
def test_an_unknown_user_among_good_ones_is_refused_within_seconds(site, workers):
    due = {f"{'dead' if n in (3, 20) else 'guest'}{n}@example.com": n / 1000 for n in range(60)}
    site.run(due, refuse_the_dead, workers)
    assert (len(site.sent), sorted(site.buried)) == (58, ["dead20@example.com", "dead3@example.com"])
    assert max(site.sent.values()) < 4
    assert site.now < 20


@pytest.mark.medium
@pytest.mark.parametrize("workers", [1, 3])
def test_a_list_of_dead_addresses_waits_together_ends_and_delays_no_single_mail(site, workers):
    due = {f"dead{n}@example.com": 0.0 for n in range(40)}
    site.run(due | {"single@example.com": 60.0}, refuse_the_dead, workers)
    assert site.sent["single@example.com"] < 61
    assert site.buried.keys() == due.keys()
    assert DAY < min(site.buried.values()) < site.now < 1.2 * DAY


def test_other_mail_ends_a_list_of_dead_addresses_sooner(site):
    dead = {f"dead{n}@example.com": 0.0 for n in range(8)}
    site.run(dead | {f"single{n}@example.com": 600.0 + n for n in range(3)}, refuse_the_dead, workers=1)
    assert site.buried.keys() == dead.keys()
    assert site.now < HOUR


@pytest.mark.parametrize("seed", range(6))
def test_the_same_refusal_for_mail_after_mail_is_probed_by_few(site, seed):
    random.seed(seed)
    refusal = unknown_refusal()
    due = {f"guest{n}@example.com": 0.0 for n in range(100)}
    site.run(due, lambda address: refusal if site.now < 60 else None, workers=1)
    assert len(site.sent) == 100
    assert site.refusals < 15
