"""The queues and payloads of the errors app. Payloads contain no secrets: ``report.py`` has removed them."""

from dataclasses import dataclass, field
from typing import Literal

from postroom import Bury, Queue, Retry


@dataclass(frozen=True)
class Frame:
    """A stack frame. ``source`` holds the lines around ``line``, starting at line number ``first``."""

    file: str
    function: str
    line: int
    column: int = 0
    in_app: bool = True  # the application's own code, not a library's
    first: int = 0
    source: list[str] = field(default_factory=list)
    variables: dict[str, str] = field(default_factory=dict)
    debug_id: str = ""  # identifies the source map of a built script

    @property
    def failing_line(self) -> str:
        """The source code of ``line``, or "" if it is unknown."""
        index = self.line - self.first
        return self.source[index] if 0 <= index < len(self.source) else ""


@dataclass(frozen=True)
class RaisedException:
    """An exception with its traceback. The last of ``frames`` raised it."""

    type: str
    message: str
    frames: list[Frame]


@dataclass(frozen=True)
class Report:
    """One occurrence of an error. The last of ``exceptions`` was reported, and those before it are its causes."""

    id: str
    at: float  # seconds since the epoch
    platform: str
    message: str
    exceptions: list[RaisedException]
    place: str = ""  # the route, the task or the function
    release: str = ""
    environment: str = ""
    server: str = ""
    url: str = ""
    user: str = ""  # the user's id
    details: dict[str, str] = field(default_factory=dict)
    before: list[str] = field(default_factory=list)  # Sentry's breadcrumbs, such as log lines
    has_fingerprint: bool = False  # the application has overridden the grouping
    level: str = ""  # such as "error", "warning" or "info"
    queue: str = ""  # that of the failed job; release 0.10 has it only in ``details``
    is_filtered: bool = False  # ``sensitive.mark_sensitive`` has seen the live frames

    @property
    def is_given_up(self) -> bool:
        """Whether a job has ended itself with ``Bury`` or its last ``Retry``. Only the reason says what happened."""
        return bool(self.queue and self.exceptions) and self.exceptions[-1].type in (Bury.__name__, Retry.__name__)


@dataclass
class ErrorOccurrences:
    """The errors of one kind that one process counted in about a second. ``report`` describes the first of them.

    ``public`` means that they were sent with the public key, as those of browsers are, so they may be forged."""

    kind: str  # the kind as release 0.1 computes it: see old_data.py
    report: Report
    count: int
    last: float
    public: bool = False
    same: str = ""  # the kind as release 0.2 computes it, with mask=False; empty in events from 0.1
    masked: str = ""  # the current kind, from kinds.kind_of; empty in events from 0.1 and 0.2


About = Literal["site", "public", "digest"]
"""The category of a notification: the site's new errors, new errors sent with the public key, or the digest of known
errors."""


@dataclass(frozen=True)
class NotificationMail:
    """A mail to ``ERRORS_MAIL_TO``."""

    subject: str
    body: str


@dataclass(frozen=True)
class NotificationRequest:
    """A request to announce the pending errors of one category. With ``mail``, it is a request to send the mail
    about errors that are announced already."""

    about: About
    mail: NotificationMail | None = None


browser_errors = Queue("browser_errors", ErrorOccurrences)
"""The queue of errors sent with the public key. Its handler applies source maps, and republishes them to
``errors``."""
errors = Queue("errors", ErrorOccurrences)
error_news = Queue("error_news", NotificationRequest, version=2, upgrade=lambda data, version: data)
"""The queue of notifications. Version 2 adds ``mail``, which a worker of version 1 would discard."""
