"""Prepares the database, and then keeps a backlog of every kind of job until it is killed.

With PACED set, the kinds that would saturate the cores get one job in each ``PACE`` seconds instead.
"""

import os
import time
from collections import Counter
from itertools import count

import django
from django.core.management import call_command

from testbed.apps.record import folder, record

REFILL_INTERVAL = 0.5
PACE = 4.0


def main() -> None:
    django.setup()
    from .jobs import JOBS
    from .models import Customer

    call_command("migrate", run_syncdb=True, verbosity=0)
    Customer.objects.create(email="ada@example.com")
    waiting: Counter[str] = Counter()

    paced = [kind for kind in JOBS if kind.saturates_cores] if os.environ.get("PACED") else []
    refills = count()

    def refill() -> None:
        groups = round(PACE / REFILL_INTERVAL)
        for kind in paced[next(refills) % groups :: groups]:
            JOBS[kind].enqueue()
        for kind, job in JOBS.items():
            missing = kind.backlog - waiting[kind.name]
            if missing > kind.backlog // 2 and kind not in paced:
                job.enqueue_many([()] * missing)
                waiting[kind.name] += missing

    refill()
    (folder() / "starts").touch()
    record("ready", "backlog")
    with (folder() / "starts").open() as starts:
        unfinished = ""
        while True:
            time.sleep(REFILL_INTERVAL)
            *lines, unfinished = (unfinished + starts.read()).split("\n")
            waiting.subtract(line.split()[0] for line in lines)
            refill()


if __name__ == "__main__":
    main()
