"""What people guess from other task queues, and how Postroom spells it. Only error messages use these tables.

Each table has our spelling first, and then the names from Celery, RQ, Huey, Dramatiq, Taskiq, arq, Procrastinate,
Temporal, Oban and Django's tasks that lead to it. None of those names is an alias.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from postroom.errors import did_you_mean


def _by_guess(table: Mapping[str, str]) -> dict[str, str]:
    """Inverts a table, so that each guess leads to Postroom's spelling."""
    spellings = {}
    for spelling, guesses in table.items():
        for guess in guesses.split():
            spellings[guess] = spelling
    return spellings


OPTIONS: Final = _by_guess(
    {
        "with_options(delay=…)": "delay countdown defer_by schedule_in run_in start_delay",
        "with_options(at=…)": "at eta run_after run_at defer_until schedule_at scheduled_at",
        "with_options(expires=…)": "expires ttl max_age",
        "with_options(urgent=True)": "urgent at_front",
        "with_options(priority=…)": "priority",
        "with_options(job_id=…)": "event_id task_id job_id",
        "with_options(connection=…)": "connection session db db_session conn transaction",
        "with_options(headers=…)": "headers meta labels",
        "@job(max_attempts=…)": (
            "max_attempts retry retries max_retries max_tries attempts retry_on_error maximum_attempts"
        ),
        "@job(backoff=…)": "backoff retry_delay default_retry_delay retry_backoff min_backoff initial_interval",
        "@job(backoff=[…]) with a list of delays, of which the last one repeats": (
            "retry_backoff_max max_backoff backoff_max maximum_interval backoff_coefficient retry_intervals"
        ),
        "try and except in the function, where current_job() knows the attempt": (
            "on_failure on_retry on_retry_exhausted link_error"
        ),
        "a @flow, whose run.step(…) calls each function in turn": "on_success link depends_on",
        "@job(retry_rules=…)": (
            "retry_rules autoretry_for dont_autoretry_for retry_on retry_when throws non_retryable_error_types"
        ),
        "@job(timeout=…)": "time_limit soft_time_limit job_timeout start_to_close_timeout",
        "@job(rate=…)": "rate rate_limit ratelimit throttle",
        "@job(cost=…)": "cost weight",
        "@job(cost_rate=…)": "cost_rate token_rate tokens_per_minute",
        "@job(limit=…)": "limit concurrency_limit max_jobs",
        "@job(total_limit=…)": "total_limit global_limit global_concurrency",
        "@job(total_rate=…)": "total_rate global_rate global_rate_limit",
        "@job(unique_by=…)": "unique_by unique queueing_lock",
        "@job(fair_by=…)": "fair_by fair fairness fairness_key partition_by",
        "@job(order_by=…)": "order_by lock",
        "@job(every=…)": "every cron crontab schedule periodic run_every interval repeat cron_schedule",
        "@job(keep_results=…)": "keep_results keep_result result_ttl result_expires store_results",
        "nothing to ignore the results, or @job(keep_results=…) to keep them": "ignore_result",
        "@job(group=…)": "group queue queue_name routing_key task_queue",
        "@job(name=…)": "task_name actor_name",
        "@job(queue=Queue(…, rate=…)) to share a rate, or limit_by= for a rate per key": (
            "rate_limit_key rate_key rate_limit_group rate_group rate_limiter limiter shared_rate bucket"
        ),
        "current_job() in the function": "bind context pass_context takes_context",
        "enqueue(1, b=2), with the function's own arguments": "args kwargs",
        "nothing instead, because that is the default": "acks_late retry_jitter enqueue_on_commit",
    }
)
"""The options of a declaration or a publish. Ours are listed too, because they may be given in the wrong place."""

NAMES: Final = _by_guess(
    {
        "@job, from postroom import job": "task shared_task db_task actor Task",
        '@job(every="5m") or @job(every=cron("0 7 * * *"))': "periodic_task db_periodic_task periodic crontab",
        "my_job.enqueue(…)": "enqueue enqueue_job send_task delay get_queue",
        "await my_job.aenqueue(…)": "aenqueue",
        "my_job.result(id)": "get_result result AsyncResult TaskResult",
        "await my_job.aresult(id)": "aget_result aresult",
        "my_job.status(id)": "get_status status get_job",
        "my_job.cancel(id)": "revoke cancel cancel_job",
        "current_job()": "current_task get_current_job",
        "JobStatus": "EventStatus",
        "JobCancelled": "EventCancelled",
        "a @flow, whose run.step(…) calls each function": "chain group chord pipeline",
        "@job, which needs no application object, and configure(broker=…)": "Postroom Celery Huey App Broker",
        "from postroom.errors import JobFailed": "JobFailed",
        "from postroom.errors import ResultTimeout": "ResultTimeout",
        "from postroom.zulip import …": "QueueProcessingWorker LoopQueueProcessingWorker InterruptConsumeError "
        "ConcreteQueueWorker WorkerTimeoutError retry_event queue_event_on_commit queue_json_publish_rollback_unsafe",
    }
)
"""The names in the package ``postroom``."""

COMMANDS: Final = _by_guess(
    {
        "postroom worker": "workers consume consumer rqworker db_worker run_huey rundramatiq",
        "postroom worker, which also enqueues the scheduled jobs": "beat scheduler",
        "postroom worker --app MODULE": "-A",
        "postroom queues": "info status stats inspect",
        "postroom dashboard": "flower",
        "postroom purge_queue": "purge empty flush",
        "postroom publish": "call enqueue defer send",
        "postroom cancel": "revoke",
        "postroom job": "result event",
        "postroom dead requeue": "requeue",
        "postroom pause": "suspend",
    }
)

FLAGS: Final = _by_guess(
    {
        "--until-empty": "--burst -b --once --one-shot --batch --drain",
        "--processes N": "--workers -w --num-workers --autoscale",
        "--processes N or --threads N": "--pool -P --worker-type -k",
        "--queue Q": "--queue-name",
        "postroom worker GROUP": "--group",
        "postroom worker --exclude NAME": "--exclude-queues -X",
        "--app MODULE, or nothing with manage.py": "-A",
        "worker_max_tasks_per_child in Celery's settings, or recycle_events= without Celery": (
            "--max-tasks-per-child"
        ),
        "worker_max_memory_per_child in Celery's settings, or recycle_memory= without Celery": (
            "--max-memory-per-child"
        ),
        "nothing instead, because every worker enqueues the scheduled jobs": "--beat -B --with-scheduler",
    }
)
"""The flags of ``worker`` and ``process_queue``."""


VARIABLES: Final = _by_guess(
    {
        "POSTROOM_BROKER": "POSTROOM_URL POSTROOM_BROKER_URL POSTROOM_DATABASE_URL POSTROOM_DSN POSTROOM_DB",
        "POSTROOM_APP": "POSTROOM_MODULE POSTROOM_APPLICATION",
        "POSTROOM_ENVIRONMENT": "POSTROOM_ENV",
    }
)
"""The environment variables."""


def spelling_of_option(name: str) -> str | None:
    """Returns what to write in Postroom for a guessed option, such as ``@job(timeout=…)``, or None if the guess is
    unknown. Ignores a leading underscore, which arq's options have."""
    return OPTIONS.get(name.removeprefix("_"))


def equivalent_option(name: str) -> str | None:
    """Returns the name of Postroom's option for a guessed one, or None if there is no single equivalent."""
    match = re.fullmatch(r"@?\w+\((\w+)=[^(]+\)", spelling_of_option(name) or "")
    return match[1] if match else None


def caveat(name: str) -> str:
    """Returns a clause that says that ``max_attempts`` includes the first attempt if the guessed option counts
    retries, and otherwise an empty string."""
    if name in ("retry", "retries", "max_retries"):
        return ", which counts the first attempt too"
    return ""


def option_hint(name: str, valid_names: Collection[str]) -> str:
    """Returns the end of the error message for an unknown option: Postroom's equivalent, or the mistyped one of
    ``valid_names``, the options that are valid in its place."""
    option = equivalent_option(name)
    spelling = spelling_of_option(name)
    if option == "group":
        return f": write {spelling} to choose the job's workers, or @job(queue=…) to share a Queue's limits"
    if option in valid_names:
        return f"; did you mean {option!r}{caveat(name)}?"
    if spelling:
        return f": write {spelling}{caveat(name)}"
    return did_you_mean(name, list(valid_names), only_typos=True)


def argument_hint(names: Iterable[str]) -> str:
    """Returns the end of the error message for unknown keyword arguments of ``enqueue``: what to write for each that
    is one of ``OPTIONS``."""
    hint = ""
    for name in names:
        if spelling := spelling_of_option(name):
            hint += f"; for {name}=, write {spelling}{caveat(name)}"
    return hint


def command_hint(word: str, valid_names: Collection[str]) -> str:
    """Returns the end of the error for an unknown command: Postroom's equivalent, or a similar valid name."""
    if word in COMMANDS:
        return f": write {COMMANDS[word]}"
    return did_you_mean(word.replace("-", "_"), list(valid_names))


def wrong_flag_message(words: Iterable[str], verb: str = "process_queue") -> str | None:
    """Returns the error for the first of ``FLAGS`` among the arguments of a consumer, if there is one."""
    for word in words:
        flag = word.partition("=")[0]
        if flag in FLAGS:
            return f"{verb} has no option {flag}: write {FLAGS[flag]}"
    return None
