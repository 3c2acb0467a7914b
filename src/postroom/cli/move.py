"""Moves jobs and dead letters from another broker into this one.

Without Q, queues that the application does not declare may be left behind on RabbitMQ and in Celery's broker.

The checkpoints of flows, stored results, pauses and changed limits move too. So do another namespace's records of
once=True and its jobs in the outbox. A request becomes a normal job.

Stop the workers of the other broker first. You can interrupt the command and run it again: no job is lost, and up to
500 may be duplicated, with the same id.
"""

import sys
from pathlib import Path
from typing import Any

from postroom.base.formatting import pluralize
from postroom.base.pasted_settings import broker_url, check_bare
from postroom.base.settings import names_database
from postroom.base.system.files import is_absent
from postroom.base.text.printable import safe, show
from postroom.base.url import masked
from postroom.brokers.base import Broker
from postroom.core.runtime import runtime
from postroom.core.runtime.extension import Extension
from postroom.core.runtime.runtime import new_broker, settings
from postroom.errors import PostroomError
from postroom.operate.events.move import move_events

from .app_and_broker import broker_for
from .audit_entries import add_reason, record
from .output import ProgressCounter


def add_arguments(parser: Any) -> None:
    parser.add_argument("names", metavar="Q", nargs="*", help="only these queues")
    source = parser.add_mutually_exclusive_group(required=True)
    source.add_argument(
        "--from",
        metavar="URL",
        dest="source",
        help="the broker to empty. If the URL has no password, the one in the secrets file is used",
    )
    source.add_argument(
        "--from-celery",
        metavar="URL",
        help="Celery's former broker_url, whose waiting tasks move into Postroom; Q is then Celery's name of a queue",
    )
    add_reason(parser)


def run(args: Any) -> None:
    runtime.current().checks_former_files = False
    target = broker_for(args)
    if args.from_celery:
        _from_celery(target, args)
        return
    current = settings()
    check_bare(args.source, "--from")
    in_database = names_database(args.source)
    if in_database:
        url = runtime.current().configuration.url_of_database(args.source)[0]
    else:
        url = broker_url(args.source.strip(), str(Path.cwd()))
    if url == current.broker:
        raise PostroomError(f"{masked(url)} is the broker in use: --from names the other one")
    has_credentials = in_database or masked(url) != url
    source = new_broker(url, None if has_credentials else current.secrets)
    if source.file is not None and is_absent(source.file):
        raise PostroomError(f"there is no file {source.file}: correct the URL of --from")
    has_moved = False
    try:
        with ProgressCounter("jobs") as progress:
            for moved in move_events(source, target, args.names, current.publish_timeout, progress):
                descriptions = (
                    [f"the steps and results of {pluralize(moved.results, 'job')}"] if moved.results else []
                )
                if moved.events or moved.letters:
                    descriptions.append(
                        f"{pluralize(moved.events, 'job')} and {pluralize(moved.letters, 'dead letter')}"
                    )
                if moved.controls:
                    descriptions.append(pluralize(moved.controls, "run-time setting"))
                for warning in moved.left_behind:
                    progress.wipe()
                    show(f"{safe(moved.queue)}: {warning}", flush=True)
                for description in descriptions:
                    has_moved = True
                    record(target, args, "move", moved.queue, f"moved {description} into {moved.queue}")
                    progress.wipe()
                    show(f"{safe(moved.queue)}: {description} moved", flush=True)
    finally:
        source.close()
    if not has_moved:
        show(f"nothing waits in {source.url}")


def _from_celery(broker: Broker, args: Any) -> None:
    if runtime.current().configuration.celery() is None:
        raise PostroomError('name the Celery application in the setting celery, such as "proj.celery:app"')
    extensions = runtime.current().extensions
    extensions.load_integrations()
    with ProgressCounter("tasks") as progress:
        for extension in extensions.select(Extension.move_in):
            for queue, tasks in extension.move_in(args.from_celery, args.names, progress):
                record(broker, args, "move", queue, f"moved {pluralize(tasks, 'task')} into {queue}")
                progress.wipe()
                show(f"{safe(queue)}: {pluralize(tasks, 'task')} moved", flush=True)
    if not args.names and not args.from_celery.startswith(("redis", "sentinel")):
        show(
            "This broker does not list its queues, so only those that the application names were moved. Look for "
            "others, on RabbitMQ with rabbitmqctl list_queues, and name them as arguments.",
            file=sys.stderr,
        )
