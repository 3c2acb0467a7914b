"""Questions to consumers, and their answers, as datagrams."""

import contextlib
import select
import time
from collections.abc import Collection, Iterable

import msgspec
from msgspec import structs

from postroom.base.policy.report import ConsumerReport
from postroom.brokers.questions import AnswerCallback, Question, ReportQuestion
from postroom.brokers.session import Listener
from postroom.brokers.tables import answers
from postroom.errors import BrokerError

from . import faults
from .wake import ASKING, NO_ROOM, WakeSocket

RESEND_INTERVAL = 0.5  # seconds after which all consumers are asked again: an answer may have been dropped
SEND_TIMEOUT = 0.5  # seconds that an answer of several datagrams may wait for room
MAX_RECEIVE_SIZE = 1 << 16  # bytes of a datagram
LAST = b"\n"  # ends the last datagram of an answer


def ask(database: str, sockets: Collection[str], question: Question, seconds: float, take: AnswerCallback) -> None:
    """Sends the question to the consumers at these socket addresses, repeatedly, and passes their answers to
    ``take``. Returns when ``take`` returns true, when all have answered or ended, or after ``seconds``. Raises
    BrokerError if there is no socket for the answers, or if this user may not reach those of the consumers."""
    own_socket = WakeSocket(database)
    try:
        if own_socket.address is None:
            raise BrokerError(
                f"the workers cannot be asked: there is no socket for their answers ({own_socket.trouble})"
            )
        queue, event, how = answers.fields(question)
        datagram = ASKING + "\0".join((own_socket.address, how, queue, event)).encode()
        deadline = time.monotonic() + seconds
        ask_at = 0.0
        awaited = set(sockets)
        answered: set[str] = set()
        while awaited and (now := time.monotonic()) < deadline:
            if now >= ask_at:
                ask_at = now + RESEND_INTERVAL
                awaited = {address for address in awaited if _send_question(database, own_socket, datagram, address)}
                continue
            ready, _, _ = select.select([own_socket.socket], [], [], max(0.0, min(ask_at, deadline) - now))
            if ready:
                data, sender = own_socket.socket.recvfrom(MAX_RECEIVE_SIZE)
                answered.add(sender)
                if data.endswith(LAST):
                    awaited = {address for address in awaited if _name(address) != _name(sender)}
                done = not isinstance(question, ReportQuestion) and len(answered) == len(sockets)
                if take(sender, answers.decoded(question, data)) or done:
                    return
    finally:
        own_socket.close()


def _name(address: str) -> str:
    """Returns a socket's own name. Processes may reach its folder by different paths."""
    return address.rpartition("/")[2]


def _send_question(database: str, own_socket: WakeSocket, datagram: bytes, address: str) -> bool:
    """Sends a question to ``address``. Returns False if that consumer has ended, and True otherwise, also after any
    other error, so that it is asked again. Raises BrokerError if the permissions of the folder are the cause."""
    try:
        own_socket.send(datagram, address)
    except OSError as error:
        if advice := faults.explain_unshared_files(error, database):
            raise BrokerError(f"the workers cannot be asked, because {advice}") from error
        return not isinstance(error, ConnectionRefusedError | FileNotFoundError)
    return True


def decoded(received: Iterable[bytes]) -> list[tuple[str, Question]]:
    """Decodes the questions that a ``WakeSocket`` has received. Returns each with the address for its answer."""
    questions: list[tuple[str, Question]] = []
    for data in received:
        with contextlib.suppress(ValueError):  # another version's, or not Postroom's
            asker, how, queue, event = data.decode().split("\0")
            questions.append((asker, answers.question_of(queue, event, how)))
    return questions


def answer(mine: WakeSocket, asker: str, question: Question, listener: Listener) -> None:
    """Sends the listener's answer in as few datagrams as possible: on Linux a socket holds only ten. Stacks that are
    too large for a datagram are left out."""
    datagrams: list[bytes] = []
    for line in answers.lines(listener.on_question(question)):
        if len(line) >= MAX_RECEIVE_SIZE:
            report = msgspec.json.decode(line, type=ConsumerReport)
            running = [structs.replace(job, stack="") for job in report.running]
            line = msgspec.json.encode(structs.replace(report, running=running))
        if datagrams and len(datagrams[-1]) + len(line) + len(LAST) < MAX_RECEIVE_SIZE:
            datagrams[-1] += b"\n" + line
        else:
            datagrams.append(line)
    *others, last = datagrams or [b""]
    deadline = time.monotonic() + SEND_TIMEOUT
    with contextlib.suppress(OSError):  # the asker has stopped waiting, or has no room and will ask again
        for datagram in (*others, last + LAST):
            _send_when_room(mine, datagram, asker, deadline if others else 0.0)


def _send_when_room(own_socket: WakeSocket, datagram: bytes, asker: str, deadline: float) -> None:
    """Sends a datagram, and retries until ``deadline`` while the asker's buffer is full; then raises OSError.
    The reports of more than about 500 queues exceed that buffer."""
    while True:
        try:
            return own_socket.send(datagram, asker)
        except OSError as error:
            if error.errno not in NO_ROOM or time.monotonic() >= deadline:
                raise
            time.sleep(0.002)
