"""An application with ``ROUTINE_JOBS`` plain jobs, 3 schedules for each 10 of them, and a keyed job for each 20.

``main`` enqueues one call of each keyed job, or keeps the dashboard open.
"""

import os
import sys
import time
from pathlib import Path
from typing import Any
from wsgiref.util import setup_testing_defaults

from postroom import Job, job

JOBS = int(os.environ["ROUTINE_JOBS"])
PERIOD = int(os.environ["ROUTINE_PERIOD"])
REFRESH_INTERVAL = 5


def _note_time(file_name: str) -> None:
    with Path(os.environ["SCENE_FOLDER"], file_name).open("a") as file:
        file.write(f"{time.time()}\n")


def _declare(kind: str, number: int, **options: Any) -> Job[..., None]:
    @job(f"{kind}{number}", **options)
    def note(account: int = 0) -> None:
        _note_time(kind)

    return note


plain = [_declare("plain", number) for number in range(JOBS)]
scheduled = [_declare("scheduled", number, every=PERIOD) for number in range(JOBS * 3 // 10)]
keyed = [_declare("keyed", number, order_by="account") for number in range(JOBS // 20)]
shared = [_declare("shared", number, queue="common") for number in range(JOBS // 20)]


def _watch_dashboard() -> None:
    from postroom.mount import mount_dashboard

    dashboard: Any = mount_dashboard(lambda *_: [], "/", user=lambda _: {"name": "root", "is_superuser": True})
    while True:
        environ: dict[str, Any] = {}
        setup_testing_defaults(environ)
        if b"plain0" in b"".join(dashboard(environ, lambda status, headers: None)):
            _note_time("pages")
        time.sleep(REFRESH_INTERVAL)


def main() -> None:
    if sys.argv[1] == "dashboard":
        _watch_dashboard()
    for account, keyed_job in enumerate(keyed, start=int(sys.argv[1])):
        keyed_job.enqueue(account)
