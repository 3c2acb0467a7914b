"""``python -m shop`` is the round's client, which enqueues the jobs and runs the checks. It answers each word of its
input with a line of JSON. One process serves a whole round, because each start of a command costs CPU time."""

import contextlib
import io
import itertools
import json
import os
import sys
import threading
import time
from types import SimpleNamespace

import postroom
from postroom.cli.main import main as run_command

from . import FOLDER, PLAN

BROKER_LOCK = threading.Lock()
"""A command closes the process's broker when it ends, so no enqueue may run beside it."""


def main() -> None:
    with (FOLDER / "stderr-client").open("wb") as log:
        os.dup2(log.fileno(), sys.stderr.fileno())
    if "DJANGO_SETTINGS_MODULE" in os.environ:
        import django
        from django.core.management import call_command

        django.setup()
        call_command("migrate", verbosity=0)
    for word in map(str.strip, sys.stdin):
        answer = None
        if word == "look":
            with BROKER_LOCK:
                answer = look()
        elif word != "ready":
            threading.Thread(target=enqueue_in_bursts, args=[getattr(PLAN, word)], daemon=True).start()
        print(json.dumps(answer), flush=True)


def look() -> dict[str, object]:
    """Returns the fields of a ``checker.Look``."""
    figures = postroom.queue_figures()
    with contextlib.redirect_stdout(io.StringIO()) as output:
        status = run_command(["check", "problems"])
    return {
        "alarm": f"status {status}: {output.getvalue()}" if status else "",
        "counted_workers": {name: queue.consumers for name, queue in figures.items()},
        "waiting": sum(queue.ready + (queue.delayed or 0) for queue in figures.values()),
        "dead": sum(queue.dead for queue in figures.values()),
    }


def enqueue_in_bursts(calls: list[SimpleNamespace]) -> None:
    began = time.monotonic()
    for at, burst in itertools.groupby(calls, lambda call: call.at):
        time.sleep(max(0.0, began + at - time.monotonic()))
        with BROKER_LOCK:
            enqueue(list(burst))


def enqueue(calls: list[SimpleNamespace]) -> None:
    from . import jobs, tasks  # Django must be set up first.

    arguments = [(call.number, call.tenant, call.seconds) for call in calls]
    if PLAN.api == "mail":
        from django.core.mail import EmailMessage, get_connection

        mails = [EmailMessage("News", "Hello", to=[f"job{call.number}@example.com"]) for call in calls]
        get_connection().send_messages(mails)
    elif PLAN.api == "process_queue":
        postroom.queue_json_publish_many("work", [{"number": call.number, "seconds": call.seconds} for call in calls])
    elif PLAN.api == "django":
        for each in arguments:
            tasks.work.enqueue(*each)
    elif PLAN.api == "celery":
        for each in arguments:
            tasks.work.delay(*each)
    else:
        jobs.work.enqueue_many(arguments)


if __name__ == "__main__":
    main()
