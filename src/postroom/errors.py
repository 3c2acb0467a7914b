"""Everything Postroom raises. Each message says what happened, to which queue or event, and what to do."""

from collections.abc import Sequence
from typing import Final

NAME_THE_FACTORY = "If the application has a factory, name it, as in --app shop:create_app"
"""The advice in errors about something that an app factory may not have set up yet."""
HOW_TO_GIVE: Final = "call postroom.sqlalchemy.bind() or install Django's app postroom.django"
"""The advice in errors of features that need the application's database."""

NAME_THE_URL: Final = (
    "A consumer needs its broker before any lifespan runs. So if a lifespan creates the engine, name the broker by "
    'its URL, as in configure(broker="postgresql://user@host/database")'
)
"""The advice in errors about the broker ``database``."""


class PostroomError(Exception):
    """The base class of Postroom's errors."""


class SettingsError(PostroomError):
    """A setting is unknown, malformed or contradicts another."""


class DeclarationError(PostroomError):
    """A queue or a worker is declared in a way that cannot work."""


class UnknownQueue(PostroomError):
    """No queue of this name is declared in this process."""


class WrongPayload(PostroomError):
    """A payload does not have the shape its queue declares. Nothing was sent."""


class BrokerError(PostroomError):
    """The broker refused a request or is unavailable. If ``permanent`` is set, a retry will not help."""

    permanent = False


class Unsupported(BrokerError):
    """This broker cannot do what was asked of it."""


class PublishError(BrokerError):
    """The broker did not confirm some events. ``unpublished`` has their ids, and all others of the call are
    stored."""

    def __init__(self, message: str, unpublished: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.unpublished = tuple(unpublished)


class NotPublished(PublishError):
    """The events are certainly not in the queue: publishing them again makes no duplicate."""


class PublishUnknown(PublishError):
    """The events may be in the queue: the broker did not answer. Publish again with the same ``event_id``, so that a
    duplicate can be recognised."""


class OutboxError(PostroomError):
    """The outbox, in the user's own database, cannot be written or read."""


class RequestFailed(PostroomError):
    """The worker of a request raised an exception. ``error`` is its name, with its module unless it is built in or
    Postroom's own ("ValueError", "shop.errors.NoSuchUser"), and ``text`` is its message."""

    def __init__(self, message: str, error: str = "", text: str = "") -> None:
        super().__init__(message)
        self.error = error
        self.text = text


class StepFailed(PostroomError):
    """The step ``step`` of a flow has failed for good. ``error`` is the exception's name, with its module unless it
    is built in or Postroom's own, and ``text`` is its message."""

    def __init__(self, message: str, step: str = "", error: str = "", text: str = "") -> None:
        super().__init__(message)
        self.step = step
        self.error = error
        self.text = text


class FlowChanged(PostroomError):
    """A flow's code no longer matches the flow's checkpoints."""


class NoReply(PostroomError, TimeoutError):
    """No reply came to a request. It may have run, may be running, or may never run."""


class JobFailed(PostroomError):
    """The event of a job or a flow has ended without a result: it is a dead letter, or it was cancelled, dropped or
    has expired. ``reason`` says which, and has the last error of a dead letter."""

    def __init__(self, message: str, reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason


class ResultTimeout(PostroomError, TimeoutError):
    """The result of a job or a flow did not come in time. Its event is not cancelled, and may still run."""


def job_is_on(name: str, queues: Sequence[str]) -> str:
    """Returns the end of the error for an unknown queue, if these shared queues have a job of that name."""
    return f"; the job {name!r} is on the queue {' and on '.join(map(repr, queues))}" if queues else ""


def did_you_mean(word: str, known: Sequence[str]) -> str:
    """Returns the end of an error message, which suggests the words of ``known`` that are closest to ``word``."""
    from difflib import get_close_matches  # for mistakes only

    close = get_close_matches(word, known, n=3, cutoff=0.5)
    if close:
        return f"; did you mean {' or '.join(repr(name) for name in close)}?"
    if known:
        return f"; known are {', '.join(sorted(known)[:20])}"
    return "; none is declared"
