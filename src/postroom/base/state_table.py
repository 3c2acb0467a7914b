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
WAITING: Final = Page("Show waiting jobs", "queue/{queue}/waiting/")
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
        summary: The sentence with which Prometheus's alert describes the problem.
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
    CheckState.FINE: StateRow("Nothing is wrong."),
    CheckState.STARTING: StateRow("The workers are starting.", RUNNING, checks="queues", confirmations=None),
    CheckState.STOPPING: StateRow(
        "The queue's only worker is stopping.", QUEUE_WORKERS, checks="consumers worker", confirmations=None
    ),
    CheckState.LONG_RUNNING: StateRow(
        "A job has been running for too long.", RUNNING, checks="queues worker", confirmations=None
    ),
    CheckState.SLOW: StateRow("Jobs have become much slower.", RUNNING, checks="queues", sources=("metrics",)),
    CheckState.PAUSED: StateRow("The queue is paused.", AUDIT, checks="consumers worker", confirmations=None),
    CheckState.DEAD_LETTERS: StateRow("Jobs have failed permanently.", DEAD, checks="queues", confirmations=1),
    CheckState.BACKLOG_BURST: StateRow("The queue is behind after a burst of jobs.", WAITING, checks="queues"),
    CheckState.BACKLOG_STEADY: StateRow("The queue has been behind for some time.", WAITING, checks="queues"),
    CheckState.STUCK: StateRow("Jobs are waiting, but none finishes.", RUNNING, checks="queues worker"),
    CheckState.FAILING: StateRow(
        "Every job is failing, or every job of one key.", FAILURES, checks="queues worker", sources=("metrics",)
    ),
    CheckState.NEEDS_NEWER_CODE: StateRow(
        "Jobs do not match the workers' code.", QUEUE_WORKERS, checks="queues worker", confirmations=None
    ),
    CheckState.OLD_CODE: StateRow("Workers still run the old code after a deploy.", WORKERS, checks="worker"),
    CheckState.NO_CONSUMERS: StateRow("No worker is running for the queue.", WORKERS, checks="consumers worker"),
    CheckState.NO_QUEUE: StateRow(
        "The queue does not exist in the broker.", QUEUE_WORKERS, checks="consumers queues worker"
    ),
    CheckState.NOT_CONSUMING: StateRow(
        "A worker is connected, but cannot run jobs.", QUEUE_WORKERS, checks="consumers worker"
    ),
    CheckState.OTHER_PROJECT: StateRow("A queue belongs to another project."),
    CheckState.HELD_BACK: StateRow("This database is a copy, so its jobs are held back."),
    CheckState.NO_ANSWER: StateRow("A worker is not responding.", QUEUE_WORKERS, checks="worker"),
    CheckState.NO_FIGURES: StateRow("The broker has no statistics for the queue.", checks="consumers queues worker"),
    CheckState.NO_BROKER: StateRow("The broker is unreachable."),
    CheckState.OUTBOX_LATE: StateRow("Jobs are late to leave the outbox.", sources=("outbox",)),
    CheckState.NO_RELAY: StateRow("No relay is running.", sources=("outbox",)),
    CheckState.NO_DATABASE: StateRow("The database is unreachable.", sources=("outbox",)),
    CheckState.NO_TABLES: StateRow("Postroom's tables are missing.", sources=("outbox",)),
    CheckState.NO_LIVE_SERVER: StateRow("The live server is not responding."),
    CheckState.CANNOT_CHECK: StateRow("A check has failed, so problems may be missing."),
    CheckState.OLD_FILE: StateRow("The check's result is outdated."),
    CheckState.UNDELIVERED_ALERT: StateRow("An alert was not delivered."),
    CheckState.OFTEN_FAILING: StateRow(
        "Many attempts are failing.", FAILURES, checks="worker", sources=("metrics",), confirmations=2
    ),
    CheckState.RETRYING: StateRow(
        "A job keeps retrying without success.", DELAYED, checks="queues worker", confirmations=2
    ),
    CheckState.DROPPED: StateRow("Jobs expire before they run.", DROPPED, checks="queues", sources=("metrics",)),
    CheckState.OLD_PAUSE: StateRow(
        "The queue has been paused for a long time.",
        AUDIT,
        checks="consumers queues worker",
        sources=("audit log",),
        confirmations=2,
    ),
    CheckState.OLD_KEY_PAUSE: StateRow(
        "A key has been paused for a long time.", LIMITS, checks="queues", sources=("limits",), confirmations=2
    ),
    CheckState.UNUSED_LIMITS: StateRow(
        "Limits set at run time have no effect.", LIMITS, checks="queues", sources=("limits",)
    ),
    CheckState.SCHEDULE_LATE: StateRow(
        "The schedule is late.", SCHEDULES, checks="queues", sources=("schedules",), confirmations=2
    ),
    CheckState.SCHEDULE_BROKEN: StateRow(
        "The schedule is broken.", SCHEDULES, checks="queues worker", sources=("metrics", "schedules")
    ),
    CheckState.SCHEDULE_WITHOUT_ZONE: StateRow(
        "The schedule names no time zone.", SCHEDULES, checks="queues", sources=("schedules",)
    ),
    CheckState.FLOWS_WAITING: StateRow(
        "Flows are waiting far longer than usual.", FLOWS, checks="queues", sources=("flows",), confirmations=2
    ),
    CheckState.MEMORY_GROWS: StateRow("A worker's memory keeps growing.", WORKERS, checks="worker", confirmations=2),
    CheckState.CUT_OFF: StateRow(
        "Deploys keep interrupting a job.", INTERRUPTED, checks="worker", sources=("metrics",)
    ),
    CheckState.DISK_FULL: StateRow("The disk is nearly full."),
    CheckState.FILE_IN_RELEASE: StateRow("The next release will leave the waiting jobs behind."),
    CheckState.OPEN_TRANSACTION: StateRow("A transaction has been left open.", confirmations=2),
    CheckState.NO_WRITES: StateRow("The broker refuses writes."),
    CheckState.HARMFUL_POLICY: StateRow("A RabbitMQ policy or limit puts jobs at risk."),
    CheckState.DELAYS_BLOCKED: StateRow("Delayed jobs and retries are held up.", sources=("delay queues",)),
}
