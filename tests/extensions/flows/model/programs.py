"""The programs of flows, as data."""

from msgspec import Struct

HOUR = 3600
MONTH = 30 * 86400
"""This is longer than a result is kept."""

NAMES = ("paid", "moved")
"""The names of notifications."""


class Node(Struct, frozen=True, repr_omit_defaults=True):
    """A statement of a program."""


class Step(Node):
    """Calls ``run.step`` with one of the functions in ``application``. ``behaviour`` is one of:

    - ``works``
    - ``silent``: it works, and returns None
    - ``flaky``: the first attempt fails
    - ``broken``: it raises ``Bury`` until it is repaired
    - ``failing``: each attempt fails until it is repaired
    - ``drops``: it raises ``Drop``
    """

    function: str = "mail"
    behaviour: str = "works"


class Added(Node):
    """A step that exists only after the deploy. With ``patched``, it is guarded by ``run.patched``. Otherwise a
    flow that has passed its place refuses it."""

    function: str = "sms"
    patched: bool = False


class Nested(Node):
    """A step that calls ``run.step``."""


class Parallel(Node):
    """Runs an item for each behaviour. ``how`` is ``each``, ``all``, ``job`` for a job with options, or ``queue`` for
    the worker of another queue."""

    behaviours: tuple[str, ...] = ("works",)
    how: str = "each"
    return_exceptions: bool = False


class Children(Node):
    """Runs these programs as child flows."""

    programs: tuple[Program, ...]


class Sleep(Node):
    """Sleeps. With ``date``, the seconds count from the start of the history, and are passed as a datetime."""

    seconds: int = 60
    date: bool = False


class Wait(Node):
    """Waits for a notification of one of the names, and catches TimeoutError. ``date`` is as in ``Sleep``."""

    names: tuple[str, ...] = ("paid",)
    seconds: int | None = None
    date: bool = False


class Try(Node):
    """Runs ``handler`` if ``body`` raises StepFailed, or with ``cancellation`` if it raises JobCancelled."""

    body: tuple[Node, ...]
    handler: tuple[Node, ...] = ()
    reraise: bool = False
    cancellation: bool = False


class Restart(Node):
    """Restarts the flow, unless it has restarted before."""


class Program(Struct, frozen=True, repr_omit_defaults=True):
    """The statements of a flow's function."""

    body: tuple[Node, ...]
    is_async: bool = False
