"""The list of subcommands, and their spelling in a Django project."""

import re

from postroom.base.settings import DJANGO
from postroom.core.runtime.runtime import current

GROUPS = {
    "Start processes": {
        "worker": "run jobs until SIGTERM, as many at a time as this machine can",
        "process_queue": "the same, with the flags of Zulip's command",
        "run": "run a worker for all queues, together with the other programs of the settings",
        "relay": "send the jobs that wait in the outbox to the broker",
        "live": "serve live events to browsers",
        "dashboard": "show and repair all queues in the browser; for applications without Django",
    },
    "Inspect jobs": {
        "queues": "show all queues: how many jobs wait, run or failed",
        "running": "show which jobs each worker is running now, and for how long",
        "search": "find jobs by an id, an order or a customer, and retry, cancel or drop them",
        "job": "show one job: its arguments, its attempts, and the jobs around it",
        "replay": "run an exported job again in this process, to debug it",
        "flows": "show the flows that have not ended, and the steps of one",
        "peek": "show waiting jobs without running them",
        "schedule": "list the periodic jobs, or enqueue one now",
        "audit": "show who has changed what, when and why",
    },
    "Change jobs": {
        "publish": "enqueue one job or one for each line of standard input, or run a job again",
        "retry": "run retrying or scheduled jobs now",
        "cancel": "cancel jobs that have not started",
        "stop": "stop a running job, and keep it as a dead letter",
        "dead": "list, show, requeue or drop dead letters",
        "pause": "stop starting the jobs of a queue or a key on all machines",
        "resume": "resume a paused or held queue or key",
        "limits": "show or change the limits of a queue or a key, without a deploy",
        "purge_queue": "delete the jobs that wait in a queue, or its dead letters",
        "erase": "erase a person's data from all queues, the history and the results",
        "move": "move the jobs of another broker into this one",
        "adopt": "run or discard the jobs that are held back in a copied database",
    },
    "Set up and monitor": {
        "doctor": "find what is wrong with your set-up, and say how to fix it",
        "check": "check workers, queues or a deploy, as a Nagios plugin",
        "metrics": "print or serve all metrics for Prometheus",
        "declare": "create the queues in the broker",
        "sql": "print the SQL that creates the tables, if the application's role may not create them",
        "deploy": "print the files for supervisord, systemd, Kubernetes, cron, Nagios or Prometheus",
    },
}
"""The subcommands with their summaries, under the headings of ``postroom --help``."""

VERBS = {name: summary for group in GROUPS.values() for name, summary in group.items()}

# Not in a path or after -m, not where manage.py is there already, and not where Django has another command.
_COMMAND = re.compile(
    rf"(?<!manage\.py )(?<!-m )(?<![/\w.-])postroom (?!relay --create-tables)(?=(?:{'|'.join(VERBS)})\b)"
)


def typed(text: str) -> str:
    """In a Django project, replaces ``postroom VERB`` by ``manage.py postroom VERB``, which knows the settings."""
    return by_manage(text) if "postroom " in text and current().configuration.app() == DJANGO else text


def by_manage(text: str) -> str:
    """Replaces ``postroom VERB`` by ``manage.py postroom VERB``."""
    return _COMMAND.sub("manage.py postroom ", text)
