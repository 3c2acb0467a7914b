"""The definition of every state of a problem. ``operate/README.md`` says how to add one."""

from typing import Final
from urllib.parse import quote

from msgspec import Struct

from .policy.checks import CheckState

CHECKS_TO_CONFIRM: Final = 3
"""The number of checks in a row that must find a problem before it alerts, because a restart is no incident."""


class Page(Struct, frozen=True):
    """A page of the dashboard, with the label of the button that opens it. Alerts link to the page if it
    ``is_primary``, and otherwise to the page of the problem's queue."""

    label: str
    pattern: str
    is_primary: bool = False

    def path(self, queue: str) -> str:
        """Returns the path below the dashboard's first page. It is empty if the page needs a queue and gets none."""
        if "{queue}" in self.pattern and not queue:
            return ""
        return self.pattern.format(queue=quote(queue, safe="" if "?" in self.pattern else "/"))


QUEUE: Final = Page("Show the queue", "queue/{queue}/")
WAITING: Final = Page("Show what waits", "queue/{queue}/waiting/")
LIMITS: Final = Page("Show limits", "queue/{queue}/#limits")
FLOWS: Final = Page("Show flows", "queue/{queue}/flows/", is_primary=True)
WORKERS: Final = Page("Show workers", "consumers/", is_primary=True)
QUEUE_WORKERS: Final = Page("Show workers", "consumers/")
RUNNING: Final = Page("Show what is running", "consumers/#running")  # Another queue may occupy the pool.
SCHEDULES: Final = Page("Show schedules", "schedules/#schedules", is_primary=True)
DEAD: Final = Page("Show them", "dead/?queue={queue}", is_primary=True)
FAILURES: Final = Page("Show failures", "search/?queue={queue}&outcome=failed")
DELAYED: Final = Page("Show them", "search/?queue={queue}&state=delayed")
INTERRUPTED: Final = Page("Show them", "search/?queue={queue}&outcome=interrupted")
DROPPED: Final = Page("Show them", "search/?queue={queue}&outcome=dropped")
AUDIT: Final = Page("Show who paused it", "audit/?queue={queue}")


class StateRow(Struct, frozen=True):
    """The definition of one state.

    Attributes:
        summary: What Prometheus's alert says about the problem's subject.
        page: The page that shows more, unless only the server can.
        checks: The checks of queues that report the state, separated by spaces. ``problems`` reports all states.
        sources: What must be readable to find the state, named as in the subject of ``cannot-check``.
        confirmations: The checks in a row after which it alerts; fewer if its detector has waited already. None if
            it never alerts, because it is part of a deploy, of maintenance or of a long job.
    """

    summary: str
    page: Page | None = None
    checks: str = ""
    sources: tuple[str, ...] = ()
    confirmations: int | None = CHECKS_TO_CONFIRM


STATES: Final = {
    CheckState.FINE: StateRow("nothing is wrong"),
    CheckState.STARTING: StateRow("its workers are starting", RUNNING, checks="queues", confirmations=None),
    CheckState.STOPPING: StateRow(
        "its only worker is stopping", QUEUE_WORKERS, checks="consumers worker", confirmations=None
    ),
    CheckState.LONG_RUNNING: StateRow("a job runs for too long", RUNNING, checks="queues worker", confirmations=None),
    CheckState.SLOW: StateRow("its jobs have become slower", RUNNING, checks="queues", sources=("metrics",)),
    CheckState.PAUSED: StateRow("it is paused", AUDIT, checks="consumers worker", confirmations=None),
    CheckState.DEAD_LETTERS: StateRow("there are dead letters", DEAD, checks="queues", confirmations=1),
    CheckState.BACKLOG_BURST: StateRow("many jobs came at once, and will take too long", WAITING, checks="queues"),
    CheckState.BACKLOG_STEADY: StateRow("more jobs arrive than are finished", WAITING, checks="queues"),
    CheckState.STUCK: StateRow("jobs wait, and none is finished", RUNNING, checks="queues worker"),
    CheckState.FAILING: StateRow(
        "every job fails, or every job of one key", FAILURES, checks="queues worker", sources=("metrics",)
    ),
    CheckState.NEEDS_NEWER_CODE: StateRow(
        "jobs wait for newer code than its workers have", QUEUE_WORKERS, checks="queues worker", confirmations=None
    ),
    CheckState.OLD_CODE: StateRow("a deploy has left workers on the old code", WORKERS, checks="worker"),
    CheckState.NO_CONSUMERS: StateRow("no worker serves it", WORKERS, checks="consumers worker"),
    CheckState.NO_QUEUE: StateRow("it does not exist in the broker", QUEUE_WORKERS, checks="consumers queues worker"),
    CheckState.NOT_CONSUMING: StateRow(
        "a worker is connected, but does not run jobs", QUEUE_WORKERS, checks="consumers worker"
    ),
    CheckState.OTHER_PROJECT: StateRow("another project's workers serve it too", QUEUE_WORKERS, checks="worker"),
    CheckState.NO_ANSWER: StateRow("a worker does not answer", QUEUE_WORKERS, checks="worker"),
    CheckState.NO_FIGURES: StateRow("the broker has no numbers for it", checks="consumers queues worker"),
    CheckState.NO_BROKER: StateRow("the broker is unreachable"),
    CheckState.OUTBOX_LATE: StateRow("jobs wait in the outbox", sources=("outbox",)),
    CheckState.NO_RELAY: StateRow("no relay runs", sources=("outbox",)),
    CheckState.NO_DATABASE: StateRow("the database cannot be reached", sources=("outbox",)),
    CheckState.NO_TABLES: StateRow("Postroom's tables are missing", sources=("outbox",)),
    CheckState.NO_LIVE_SERVER: StateRow("the live server does not answer"),
    CheckState.CANNOT_CHECK: StateRow("it cannot be checked"),
    CheckState.OLD_FILE: StateRow("the result of the check is outdated"),
    CheckState.UNDELIVERED_ALERT: StateRow("the webhook or the mail server does not accept them"),
    CheckState.OFTEN_FAILING: StateRow(
        "a high share of its attempts fails", FAILURES, checks="worker", sources=("metrics",), confirmations=2
    ),
    CheckState.RETRYING: StateRow("a job only ever raises Retry", DELAYED, checks="queues worker", confirmations=2),
    CheckState.DROPPED: StateRow("its jobs expire before they run", DROPPED, checks="queues", sources=("metrics",)),
    CheckState.OLD_PAUSE: StateRow(
        "it has been paused for a long time",
        AUDIT,
        checks="consumers queues worker",
        sources=("audit log",),
        confirmations=2,
    ),
    CheckState.OLD_KEY_PAUSE: StateRow(
        "a key has been paused for a long time", LIMITS, checks="queues", sources=("limits",), confirmations=2
    ),
    CheckState.UNUSED_LIMITS: StateRow(
        "limits that were set at run time have no effect", LIMITS, checks="queues", sources=("limits",)
    ),
    CheckState.SCHEDULE_LATE: StateRow(
        "the schedule is late", SCHEDULES, checks="queues", sources=("schedules",), confirmations=2
    ),
    CheckState.SCHEDULE_BROKEN: StateRow(
        "the schedule cannot enqueue its jobs", SCHEDULES, checks="queues worker", sources=("metrics", "schedules")
    ),
    CheckState.FLOWS_WAITING: StateRow(
        "flows wait far longer than usual", FLOWS, checks="queues", sources=("flows",), confirmations=2
    ),
    CheckState.MEMORY_GROWS: StateRow(
        "the memory of an executor keeps growing", WORKERS, checks="worker", confirmations=2
    ),
    CheckState.CUT_OFF: StateRow(
        "shutdowns keep cutting off a job", INTERRUPTED, checks="worker", sources=("metrics",)
    ),
    CheckState.DISK_FULL: StateRow("the disk is nearly full"),
    CheckState.OPEN_TRANSACTION: StateRow("a transaction has been left open", confirmations=2),
    CheckState.NO_WRITES: StateRow("the broker refuses writes"),
    CheckState.HARMFUL_POLICY: StateRow("a policy or limit of RabbitMQ endangers jobs"),
    CheckState.DELAYS_BLOCKED: StateRow("delayed jobs and retries are held up", sources=("delay queues",)),
}
