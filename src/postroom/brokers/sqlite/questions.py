"""Questions to consumers, and their answers, as datagrams."""

import contextlib
import select
import sys
import time
from collections.abc import Collection, Iterable

import msgspec
from msgspec import structs

from postroom.brokers.base import AnswerCallback, Listener, Question, event_question
from postroom.brokers.tables import answers
from postroom.errors import BrokerError
from postroom.policy.report import WorkerReport

from .wake import ASKING, WakeSocket

RESEND_INTERVAL = 0.5  # seconds after which all consumers are asked again: an answer may have been dropped
MAX_RECEIVE_SIZE = 1 << 16  # bytes of a datagram
MAX_SEND_SIZE = 2048 if sys.platform == "darwin" else MAX_RECEIVE_SIZE  # macOS sends no larger one


def ask(database: str, sockets: Collection[str], question: Question, seconds: float, take: AnswerCallback) -> None:
    """Implements ``Broker.ask`` for the consumers with these socket addresses."""
    mine = WakeSocket(database)
    try:
        if mine.address is None:
            raise BrokerError(f"the consumers cannot be asked: there is no socket for their answers ({mine.trouble})")
        words = ("", "", "") if isinstance(question, list) else (question.how, question.queue, question.event)
        datagram = ASKING + "\0".join((mine.address, *words)).encode()
        until = time.monotonic() + seconds
        ask_at = 0.0
        answered: set[str] = set()
        while sockets and (now := time.monotonic()) < until:
            if now >= ask_at:
                ask_at = now + RESEND_INTERVAL
                for address in sockets:
                    with contextlib.suppress(OSError):  # it has just ended, or is asked again
                        mine.send(datagram, address)
            ready, _, _ = select.select([mine.socket], [], [], max(0.0, min(ask_at, until) - now))
            if ready:
                data, sender = mine.socket.recvfrom(MAX_RECEIVE_SIZE)
                sender = str(sender)  # older versions answer from sockets without a name
                answered.add(sender)
                # Reports may need several datagrams.
                done = not isinstance(question, list) and len(answered) == len(sockets)
                if take(sender, answers.decoded(question, data)) or done:
                    return
    finally:
        mine.close()


def decoded(received: Iterable[bytes]) -> list[tuple[str, Question]]:
    """Decodes the questions that a ``WakeSocket`` has received. Returns each with the address for its answer."""
    questions: list[tuple[str, Question]] = []
    for data in received:
        with contextlib.suppress(ValueError):  # another version's, or not Postroom's
            asker, how, queue, event = data.decode().split("\0")
            questions.append((asker, event_question(queue, event, how) if how else []))
    return questions


def answer(mine: WakeSocket, asker: str, question: Question, listener: Listener) -> None:
    """Sends the listener's answer in as few datagrams as possible: on Linux a socket holds only ten. Stacks that are
    too large for a datagram are left out."""
    datagrams: list[bytes] = []
    for line in answers.lines(listener.asked(question)):
        if len(line) > MAX_SEND_SIZE:
            report = msgspec.json.decode(line, type=WorkerReport)
            running = [structs.replace(each, stack="") for each in report.running]
            line = msgspec.json.encode(structs.replace(report, running=running))
        if datagrams and len(datagrams[-1]) + len(line) < MAX_SEND_SIZE:
            datagrams[-1] += b"\n" + line
        else:
            datagrams.append(line)
    for datagram in datagrams:
        with contextlib.suppress(OSError):  # the asker has stopped waiting
            mine.send(datagram, asker)
