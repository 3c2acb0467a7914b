"""Sends alerts, by email or webhook, when a queue stalls or has new dead letters.

This does not use the queues, because they may be what is broken. Every consumer runs it, and one of them checks all
queues each minute. They agree on it by a ``shared_log``: each check appends a record with the next number, and of
records with the same number the first is valid. A record has all open incidents, so that none is reported twice."""

import asyncio
import json
import logging
import random
import socket
import ssl
import time
from collections.abc import Mapping, Sequence
from email.message import EmailMessage
from http.client import HTTPException
from pathlib import Path
from smtplib import SMTP, SMTP_SSL
from typing import Final
from urllib.parse import unquote, urlsplit
from urllib.request import Request, urlopen

from msgspec import Struct, structs

from postroom.brokers.base import Broker, Entry
from postroom.consumer.shared_log import SharedLog, read_record
from postroom.errors import BrokerError
from postroom.policy.checks import Bounds, CheckState, Level
from postroom.printable import safe
from postroom.runtime.runtime import settings
from postroom.settings import DJANGO

from .dead import count_by_name
from .listing import in_broker
from .run_checks import Status, problems

log = logging.getLogger("postroom")

STREAM: Final = "alerts.stream"
EVERY: Final = 60.0
"""Seconds between two checks."""
QUIET: Final = 3600.0
"""Seconds without another dead letter in a queue, after which the next one is a new incident."""
WITHIN: Final = 10.0
"""The timeout for the mail server and the webhook, in seconds."""
MAX_READ: Final = 10_000
"""The number of dead letters up to which they are read for their names."""
MAX_NAMES: Final = 5


class Incident(Struct):
    """An open problem. ``told``: an alert was sent. ``dead``: how many dead letters the queue had. ``since``: the
    time of the first check that saw it, or of the latest one that saw more dead letters."""

    told: bool
    dead: int
    since: float


class Record(Struct):
    """An entry of the stream. ``at``: seconds since the epoch. ``incidents``: by queue and kind."""

    number: int
    at: float
    incidents: dict[str, Incident]


NOTHING: Final = Record(0, 0.0, {})


async def watch(broker: Broker, queues: Mapping[str, Bounds], url: str) -> None:
    """Checks these queues each minute until cancelled, unless another consumer does. Sends alerts to ``url``."""
    while True:
        await asyncio.sleep(EVERY * random.uniform(1, 1.3))
        try:
            newest = await asyncio.to_thread(broker.newest, STREAM)
            if time.time() - (read_record(newest, Record) or NOTHING).at >= EVERY:
                await _look(broker, queues, url, newest)
        except BrokerError as error:
            log.warning("alerts: the queues cannot be looked at: %s", error)
        except Exception:  # it must not end the consumer
            log.exception("alerts: the queues cannot be looked at")


async def _look(broker: Broker, queues: Mapping[str, Bounds], url: str, newest: Entry) -> None:
    records = SharedLog(broker, STREAM, Record)
    try:
        # Of several with this number, the first.
        latest = max([record for _, record in await records.open(newest)], key=lambda it: it.number, default=NOTHING)
        now = time.time()
        if now - latest.at < EVERY:
            return
        listed = await asyncio.to_thread(in_broker, broker, list(queues))
        dead = {state.queue: state.figures.dead for state in listed.queues if state.figures}
        incidents, news = compare(latest.incidents, problems(listed, queues.__getitem__), dead, now)
        # If this consumer dies before it has notified people, the next look finds the same news.
        id, read = await records.append(Record(latest.number + 1, now, latest.incidents if news else incidents))
        first = next(other for other, record in read if record.number > latest.number)
        if not news or first != id:
            return
        news = [await asyncio.to_thread(with_names, broker, each, dead.get(each.queue, 0)) for each in news]
        try:
            await asyncio.to_thread(send_alert, url, news)
        except (OSError, HTTPException, ValueError) as error:
            log.error("alerts: nobody could be told, so it is tried again (%s): %s", error, _text(news))
        else:
            await records.append(Record(latest.number + 2, now, incidents))
    finally:
        await records.close()


def compare(
    known: Mapping[str, Incident], statuses: Sequence[Status], dead: Mapping[str, int], now: float
) -> tuple[dict[str, Incident], list[Status]]:
    """Returns the open incidents, and the problems that need an alert. ``dead``: each queue's number of dead
    letters."""
    incidents, news = {}, []
    for each in statuses:
        if each.state is CheckState.DEAD_LETTERS:
            key, count = f"{each.queue} dead", dead[each.queue]
            before = known.get(key, Incident(False, 0, 0.0))
            more = count > before.dead
            if more and now - before.since > QUIET:
                news.append(each)
            incidents[key] = Incident(True, count, now if more else before.since)
        elif each.level is Level.CRITICAL:
            # Two looks must see it, because a restart is no incident.
            key = f"{each.queue} still"
            seen = known.get(key)
            if seen is not None and not seen.told:
                news.append(each)
            incidents[key] = Incident(seen is not None, 0, now if seen is None else seen.since)
        elif each.state is CheckState.NO_FIGURES:  # so nothing is known to have changed
            keys = f"{each.queue} dead", f"{each.queue} still"
            incidents |= {key: known[key] for key in keys if key in known}
    return incidents, news


def with_names(broker: Broker, status: Status, dead: int) -> Status:
    """Adds the most frequent names of a queue's dead letters to the status that reports them, if it can."""
    if status.state is not CheckState.DEAD_LETTERS or dead > MAX_READ:
        return status
    try:
        counts = count_by_name(broker, status.queue)
    except BrokerError as error:
        log.warning("alerts: the dead letters of %s cannot be read: %s", status.queue, error)
        return status
    names = ", ".join(f"{number:,} of {safe(name)}" for name, number in counts.most_common(MAX_NAMES))
    more = " …" if len(counts) > MAX_NAMES else ""
    return structs.replace(status, what=f"{status.what} ({names}{more})") if names else status


def send_alert(url: str, news: Sequence[Status]) -> None:
    """Sends a mail, or calls the webhook with JSON. Raises whatever goes wrong."""
    parts = urlsplit(url)
    others = f" and {len(news) - 1} more" if len(news) > 1 else ""
    subject = f"Postroom: {news[0].queue}: {news[0].state.value}{others}"
    if parts.scheme in ("http", "https"):
        fields = [{"queue": each.queue, "state": each.state.value, "what": each.what} for each in news]
        body = json.dumps({"text": f"{subject}\n{_text(news)}", "problems": fields}).encode()
        request = Request(url, body, {"Content-Type": "application/json"})  # noqa: S310 - the settings allow no others
        with urlopen(request, timeout=WITHIN):  # noqa: S310
            return
    mail = EmailMessage()
    mail["Subject"], mail["To"], mail["From"] = subject, parts.path[1:], parts.path[1:]
    mail.set_content(_text(news))
    host, port = parts.hostname or "", parts.port or 0
    verified = ssl.create_default_context()
    with (
        SMTP_SSL(host, port, timeout=WITHIN, context=verified)
        if parts.scheme == "smtps"
        else SMTP(host, port, timeout=WITHIN)
    ) as server:
        server.ehlo()
        if parts.scheme == "smtp" and server.has_extn("starttls"):
            # A local mail server often has a certificate that nobody has signed. That matters only for a password.
            server.starttls(context=verified if parts.username else None)
        if parts.username:
            server.login(unquote(parts.username), unquote(parts.password or ""))
        server.send_message(mail)


def _text(news: Sequence[Status]) -> str:
    lines = [f"{each.queue}: {each.what} [{each.state.value}]; next: {each.next}" for each in news]
    return "\n".join([*lines, f"{_where()}. postroom help {news[0].state.value} says what to do."])


def _where() -> str:
    """Returns a sentence that tells the reader of an alert where and how to run the commands."""
    app = settings().app
    how = ", as manage.py postroom" if app == DJANGO else f", with --app {app}" if app else ""
    try:
        folder = f" in {Path.cwd()}"
    except OSError:  # a deploy has deleted it
        folder = ""
    return f"Type commands on {socket.gethostname()}{folder}{how}"
