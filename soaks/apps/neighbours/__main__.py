"""Prepares the database, and then keeps a backlog of every kind of job until it is killed."""

import time
from collections import Counter

import django
from django.core.management import call_command

from testbed.apps.record import folder, record


def main() -> None:
    django.setup()
    from .jobs import JOBS
    from .models import Customer

    call_command("migrate", run_syncdb=True, verbosity=0)
    Customer.objects.create(email="ada@example.com")
    waiting: Counter[str] = Counter()

    def refill() -> None:
        for kind, job in JOBS.items():
            missing = kind.backlog - waiting[kind.name]
            if missing > kind.backlog // 2:
                job.enqueue_many([()] * missing)
                waiting[kind.name] += missing

    refill()
    (folder() / "starts").touch()
    record("ready", "backlog")
    with (folder() / "starts").open() as starts:
        unfinished = ""
        while True:
            time.sleep(0.5)
            *lines, unfinished = (unfinished + starts.read()).split("\n")
            waiting.subtract(line.split()[0] for line in lines)
            refill()


if __name__ == "__main__":
    main()
