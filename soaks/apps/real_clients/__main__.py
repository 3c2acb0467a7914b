"""``python -m soaks.apps.real_clients SECONDS`` prepares the database, and then produces the load and its faults.

The seconds begin with the first job. Newsletters and contacts have a constant backlog, and somebody asks for a new
password every second. Three jobs time out before the crash, and three after it.
"""

import sys
import time
from collections import Counter

import django
from django.core.management import call_command

from postroom import Job
from testbed.apps.record import folder, record
from testbed.waiting import STARTUP_TIMEOUT, eventually
from testbed.written import whole_lines

django.setup()

from . import jobs  # noqa: E402

BACKLOGS = {jobs.newsletter: 100, jobs.sync_contact: 400}
CHARGE_DELAYS = (0.5, 1.0, 1.5)
"""These charges wait for their answers on the shared connection when ``late_in_http2`` times out."""


def main(seconds: int) -> None:
    call_command("migrate", verbosity=0)
    _refill()
    eventually((folder() / "starts").exists, "no job has started", STARTUP_TIMEOUT)
    for second in range(seconds):
        _refill()
        _enqueue(jobs.reset_password)
        if second in (seconds // 5, seconds * 4 // 5):
            _cause_timeouts()
        if second == seconds // 2:
            (folder() / "crash-now").touch()
        time.sleep(1)


def _refill() -> None:
    unfinished = Counter(whole_lines(folder() / "enqueued"))
    unfinished.subtract(line.split()[0] for line in whole_lines(folder() / "successes"))
    for job, backlog in BACKLOGS.items():
        missing = backlog - unfinished[job.__name__]
        job.enqueue_many([()] * missing)
        for _ in range(missing):
            record(job.__name__, "enqueued")


def _cause_timeouts() -> None:
    for job in (jobs.late_in_http1, jobs.late_in_http2, jobs.late_in_logging):
        _enqueue(job)
    for delay in CHARGE_DELAYS:
        _enqueue(jobs.charge, delay=delay)


def _enqueue(job: Job, delay: float = 0) -> None:
    job.with_options(delay=delay).enqueue()
    record(job.__name__, "enqueued")


if __name__ == "__main__":
    main(int(sys.argv[1]))
