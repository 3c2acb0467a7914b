"""Everything Postroom raises. Each message says what happened, to which queue or job, and what to do."""

from collections.abc import Sequence
from typing import Final
lazy from difflib import get_close_matches

NAME_THE_FACTORY = "If the application has a factory, name it, as in --app shop:create_app"
"""The advice in errors about something that an app factory may not have set up yet."""
HOW_TO_GIVE: Final = "call postroom.sqlalchemy.bind() or install Django's app postroom.django"
"""The advice in errors of features that need the application's database."""

NAME_THE_URL: Final = (
    "A worker needs its broker before any lifespan runs. So if a lifespan creates the engine, name the broker by "
    'its URL, as in configure(broker="postgresql://user@host/database")'
)
"""The advice in errors about the broker ``database``."""

_MAX_NAMES_LISTED: Final = 20


class PostroomError(Exception):
    """The base class of Postroom's errors."""


class SettingsError(PostroomError):
    """A setting is unknown, malformed or contradicts another, or its module cannot be imported. ``postroom doctor``
    says where a setting comes from."""


class DeclarationError(PostroomError):
    """A job, a flow or a queue has an invalid declaration. It is usually raised at import time."""


class UnknownQueue(PostroomError):
    """No queue of this name is declared in this process. The message suggests the closest names."""


class WrongPayload(PostroomError):
    """A job's arguments do not match their types, or are too large. Nothing was sent."""


class BrokerError(PostroomError):
    """The broker refused a request or is unavailable. Run ``postroom doctor`` to find the cause.

    Attributes:
        permanent (bool): If set, a retry will not help.
    """

    permanent = False


class Unsupported(BrokerError):
    """This broker cannot do what was asked of it."""


class PublishError(BrokerError):
    """The broker did not confirm some jobs.

    Attributes:
        unpublished (tuple[str, ...]): Their ids. The other jobs of the call are stored.
    """

    def __init__(self, message: str, unpublished: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.unpublished = tuple(unpublished)


class NotPublished(PublishError):
    """The jobs are certainly not in the queue: enqueueing them again makes no duplicate."""


class PublishUnknown(PublishError):
    """The jobs may be in the queue: the broker did not answer. Enqueue them again with the same ``job_id`` (or
    ``event_id``), so that a duplicate can be recognised."""


class OutboxError(PostroomError):
    """The outbox in the application's database is missing, or cannot be written or read. A call that raises it has
    enqueued nothing. In Django, ``manage.py migrate`` creates the outbox."""


class RequestFailed(PostroomError):
    """The job of a request raised an exception.

    Attributes:
        error (str): The exception's name, with its module unless it is built in or Postroom's own: ``ValueError``,
            ``shop.errors.NoSuchUser``.
        text (str): The exception's message.
    """

    def __init__(self, message: str, error: str = "", text: str = "") -> None:
        super().__init__(message)
        self.error = error
        self.text = text


class StepFailed(PostroomError):
    """A step of a flow has failed permanently. Catch it in the flow, or requeue the flow's dead letter.

    Attributes:
        step (str): The step's name.
        error (str): The exception's name, with its module unless it is built in or Postroom's own.
        text (str): The exception's message.
    """

    def __init__(self, message: str, step: str = "", error: str = "", text: str = "") -> None:
        super().__init__(message)
        self.step = step
        self.error = error
        self.text = text


class FlowChanged(PostroomError):
    """A flow's code no longer matches its checkpoints. The flow is retried, and then becomes a dead letter with this
    message. Correct the code, and requeue the dead letter."""


class NoReply(PostroomError, TimeoutError):
    """No reply to a request came in time, or none can come. The request may have run, may be running, or may never
    run, so repeat it only if it is idempotent."""


class JobFailed(PostroomError):
    """A job or a flow has ended without a result: it is a dead letter, or it was cancelled, dropped or
    has expired.

    Attributes:
        reason (str): Which of these happened. For a dead letter, it has the last error.
        outcome (str): ``failed``, ``cancelled`` or ``dropped``, as in the job's status.
    """

    def __init__(self, message: str, reason: str = "", outcome: str = "failed") -> None:
        super().__init__(message)
        self.outcome = outcome
        self.reason = reason


class ResultTimeout(PostroomError, TimeoutError):
    """The result of a job or a flow did not come in time. The message says where the job is. It may still run, so
    wait again or cancel it."""


def job_is_on(name: str, queues: Sequence[str]) -> str:
    """Returns the end of the error for an unknown queue, if these shared queues have a job of that name."""
    return f"; the job {name!r} is on the queue {' and on '.join(map(repr, queues))}" if queues else ""


def did_you_mean(word: str, known: Sequence[str], otherwise: str | None = None, *, only_typos: bool = False) -> str:
    """Returns the end of an error message, which suggests the words of ``known`` that are closest to ``word``. If
    none is close, it is ``otherwise``, by default a list of the known words.

    Pass ``only_typos`` for the names of options, where a similar name often means something else. Then only a word
    that differs by a slip of the hand is suggested, and the list is never cut.
    """
    if only_typos:
        close = sorted(name for name in known if _is_typo(word, name))
    else:
        close = get_close_matches(word, known, n=3, cutoff=0.5)
    if close:
        return f"; did you mean {' or '.join(repr(name) for name in close)}?"
    if otherwise is not None:
        return otherwise
    if not known:
        return "; none is declared"
    listed = sorted(known) if only_typos else sorted(known)[:_MAX_NAMES_LISTED]
    rest = f" and {len(known) - len(listed):,} more" if len(known) > len(listed) else ""
    return f"; known are {', '.join(listed)}{rest}"


def _is_typo(word: str, name: str) -> bool:
    """Returns whether ``word`` is ``name`` with one letter added, omitted, replaced or swapped with the next one.
    Case and underscores do not count."""
    word = word.lower().replace("_", "")
    name = name.lower().replace("_", "")
    while word and name and word[0] == name[0]:
        word, name = word[1:], name[1:]
    while word and name and word[-1] == name[-1]:
        word, name = word[:-1], name[:-1]
    is_swap = len(word) == 2 and word == name[::-1]
    return is_swap or max(len(word), len(name)) <= 1
