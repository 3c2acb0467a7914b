"""What is published about errors. It contains no secrets: ``report.py`` has removed them."""

from dataclasses import dataclass, field
from typing import Literal

from postroom import Queue


@dataclass(frozen=True)
class Frame:
    """A function that was running. ``source``: lines around ``line``, of which the first has the number ``first``."""

    file: str
    function: str
    line: int
    column: int = 0
    in_app: bool = True  # the application's own code, not a library's
    first: int = 0
    source: list[str] = field(default_factory=list)
    variables: dict[str, str] = field(default_factory=dict)
    debug_id: str = ""  # of a built script: names its source map

    @property
    def failing_line(self) -> str:
        """The source code of ``line``. Empty if it is unknown."""
        index = self.line - self.first
        return self.source[index] if 0 <= index < len(self.source) else ""


@dataclass(frozen=True)
class Raised:
    """An exception. The function that raised it is the last of ``frames``."""

    type: str
    message: str
    frames: list[Frame]


@dataclass(frozen=True)
class Report:
    """One error. ``exceptions``: the last one is what was reported, and those before it are its causes."""

    id: str
    at: float  # seconds since the epoch
    platform: str
    message: str
    exceptions: list[Raised]
    place: str = ""  # the route, the task or the function
    release: str = ""
    environment: str = ""
    server: str = ""
    url: str = ""
    user: str = ""  # the user's id
    details: dict[str, str] = field(default_factory=dict)
    before: list[str] = field(default_factory=list)  # what happened before, such as log lines
    has_fingerprint: bool = False  # the application has decided of what kind it is
    level: str = ""  # such as "error", "warning" or "info"


@dataclass
class Occurred:
    """Errors of one kind, counted by one process within a second or so. ``report`` is the first of them.

    ``public``: they came with the public key, as those of browsers do, so a stranger can have invented them."""

    kind: str  # for the first release: see legacy_kinds.py
    report: Report
    count: int
    last: float
    public: bool = False
    same: str = ""  # for the second release: kinds.kind_of without the mask; empty if the first has published it
    masked: str = ""  # what kinds.kind_of says; empty if one of these releases has published it


About = Literal["site", "public", "digest"]
"""New errors of the site itself, new ones that came with the public key, or known ones."""


@dataclass(frozen=True)
class News:
    """It is time to tell people about errors."""

    about: About


browser_errors = Queue("browser_errors", Occurred)
"""Their worker finds the source code, and publishes them to ``errors``."""
errors = Queue("errors", Occurred)
error_news = Queue("error_news", News)
