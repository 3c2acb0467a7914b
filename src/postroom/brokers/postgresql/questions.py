"""Questions to consumers. A row asks a session, and another row has its answer."""

import secrets
import time
from collections.abc import Sequence
from typing import Final

from postroom.brokers.questions import AnswerCallback, Question
from postroom.brokers.tables import answers

from .lanes import QUESTION
from .link import Link
from .schema import NOW

_FIRST_POLL_INTERVAL: Final = 0.002
_POLL_BACKOFF_FACTOR: Final = 1.5
MAX_POLL_INTERVAL: Final = 0.05
POOLER_ALLOWANCE: Final = 1.0
"""Extra seconds for an answer from behind a pooler, where an idle session may find the question only at its next
poll."""

_ANY_POOLED: Final = "SELECT FROM postroom.sessions WHERE id = ANY ($1::bigint[]) AND NOT direct LIMIT 1"
# $1 sessions, $2 seconds, $3 the asker's address, $4 to $6 the question's fields
_ASK: Final = f"""
INSERT INTO postroom.questions (session, expires, asker, queue, event, how)
SELECT session, {NOW} + $2, $3, $4, $5, $6 FROM unnest($1::bigint[]) session
"""  # noqa: S608
_ANSWERS: Final = "DELETE FROM postroom.replies WHERE caller = $1 RETURNING id, body"
_FORGET: Final = f"""
DELETE FROM postroom.questions WHERE seq = ANY (ARRAY(
    SELECT seq FROM postroom.questions WHERE session = ANY ($1) AND (asker = $2 OR expires < {NOW})
    FOR UPDATE SKIP LOCKED))
"""  # noqa: S608


def ask(link: Link, sessions: Sequence[int], question: Question, seconds: float, take: AnswerCallback) -> None:
    """Sends the question to these sessions, and passes their answers to ``take``. Polls until ``take`` returns true,
    all have answered, or ``seconds`` have passed (see ``POOLER_ALLOWANCE``), and then deletes the questions that are
    left."""
    if not sessions:
        return
    asker = secrets.token_hex(8)
    began = time.monotonic()
    unanswered = len(sessions)
    pause = _FIRST_POLL_INTERVAL
    with link.use() as connection:
        if connection.execute(_ANY_POOLED, (sessions,)):
            seconds += POOLER_ALLOWANCE
        connection.execute(_ASK, (sessions, seconds, asker, *answers.fields(question)))
        connection.notify(*(f"{QUESTION} {session}" for session in sessions))
    try:
        while unanswered > 0 and time.monotonic() < began + seconds:
            time.sleep(pause)
            pause = min(MAX_POLL_INTERVAL, pause * _POLL_BACKOFF_FACTOR)
            with link.use() as connection:
                rows = connection.execute(_ANSWERS, (asker,))
            unanswered -= len(rows)
            for session, answer in rows:
                if take(session, answers.decoded(question, answer)):
                    return
    finally:
        with link.use() as connection:
            connection.execute(_FORGET, (sessions, asker))
