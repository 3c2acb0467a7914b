"""Classifies every setting, task option and signal of Celery by what it does on Postroom.

A name is honoured if the code of Celery that reads it also runs on Postroom, as publishing, the tracer and the result
backends do, or if this package does the same. Tests compare these lists with the installed Celery, and the
unsupported names with ``docs/reference/celery.md``.
"""

from enum import StrEnum
from fnmatch import fnmatchcase
from typing import Final, Literal

from msgspec import Struct

Kind = Literal["setting", "task option", "signal"]


class Support(StrEnum):
    HONOURED = "honoured"
    WITHOUT_EFFECT = "without effect"
    UNSUPPORTED = "unsupported"
    UNKNOWN = "not known"


class Group(Struct, frozen=True):
    """Names that have the same support for the same reason. They are separated by spaces, and may end in ``*``.
    ``is_problem`` says that using one makes ``doctor`` fail, because tasks or probes that rely on it break."""

    support: Support
    reason: str
    instead: str = ""
    settings: str = ""
    options: str = ""
    signals: str = ""
    is_problem: bool = False

    def names(self, kind: Kind) -> list[str]:
        return {"setting": self.settings, "task option": self.options, "signal": self.signals}[kind].split()


def classify(kind: Kind, name: str) -> Group:
    """Returns the group that lists this name, or else ``UNKNOWN``."""
    for group in GROUPS:
        if any(
            pattern == name or (pattern.endswith("*") and fnmatchcase(name, pattern)) for pattern in group.names(kind)
        ):
            return group
    return UNKNOWN


UNKNOWN: Final = Group(
    Support.UNKNOWN,
    "this Celery is newer than Postroom's list",
    "test that it does what you need, or upgrade Postroom",
)

ONLY_FOR_BEAT: Final = Group(
    Support.WITHOUT_EFFECT,
    "workers run the schedule, without a process of celery beat",
    settings="""beat_max_loop_interval beat_schedule_filename beat_sync_every beat_enable_remote_control
        beat_remote_control_max_tick_age""",
)
"""These are not reported if the project has a scheduler of its own, and so keeps ``celery beat``."""

GROUPS: Final = (
    Group(
        Support.HONOURED,
        "the application",
        settings="imports include enable_utc timezone task_annotations accept_content security_*",
        options="name base bind shared filter lazy abstract typing pydantic*",
        signals="import_modules",
    ),
    Group(
        Support.HONOURED,
        "publishing",
        settings="""broker_url broker_write_url broker_host broker_pool_limit broker_pool_acquire_timeout
            task_serializer task_compression task_repr_maxlevels task_always_eager task_eager_propagates
            task_store_eager_result task_allow_error_cb_on_chord_header""",
        options="serializer compression expires store_eager_result",
        signals="before_task_publish after_task_publish task_sent",
    ),
    Group(
        Support.HONOURED,
        "routing",
        settings="""task_routes task_queues task_create_missing_queues task_create_missing_queue_exchange_type
            task_default_queue task_default_exchange task_default_exchange_type task_default_routing_key
            task_default_priority task_inherit_parent_priority task_queue_max_priority""",
        options="queue exchange routing_key priority",
    ),
    Group(
        Support.HONOURED,
        "running tasks",
        settings="task_time_limit task_soft_time_limit task_default_rate_limit worker_disable_rate_limits",
        options="time_limit soft_time_limit rate_limit throws",
        signals="""task_received task_prerun task_postrun task_success task_failure task_internal_error task_revoked
            task_unknown task_rejected""",
    ),
    Group(
        Support.HONOURED,
        "retries and crashes",
        settings="""task_acks_late task_acks_on_failure_or_timeout task_acks_on_timeout task_reject_on_worker_lost
            task_retry_on_worker_lost worker_deduplicate_successful_tasks""",
        options="""acks_late acks_on_failure_or_timeout acks_on_timeout reject_on_worker_lost retry_on_worker_lost
            max_retries default_retry_delay autoretry_for dont_autoretry_for retry_kwargs retry_backoff
            retry_backoff_max retry_jitter""",
        signals="task_retry",
    ),
    Group(
        Support.HONOURED,
        "results",
        settings="""result_backend result_accept_content result_serializer result_compression result_cache_max
            result_extended result_expires result_failure_expires result_chord_expires task_ignore_result
            task_store_errors_even_if_ignored task_track_started task_remote_tracebacks""",
        options="backend ignore_result store_errors_even_if_ignored track_started trail",
    ),
    Group(
        Support.HONOURED,
        "the result backends that read them",
        settings="""result_backend_* result_chord_join_timeout result_chord_retry_interval override_backends
            arangodb_* azureblockblob_* cache_* cassandra_* cosmosdbsql_* couchbase_* database_* dynamodb_*
            elasticsearch_* firestore_* gcs_* mongodb_* redis_* s3_*""",
    ),
    Group(
        Support.HONOURED,
        "the worker",
        settings="worker_concurrency",
        signals="""celeryd_init celeryd_after_setup worker_init worker_process_init worker_process_shutdown
            worker_ready worker_shutting_down worker_shutdown""",
    ),
    Group(
        Support.HONOURED,
        "the prefork pool only, as in Celery",
        settings="worker_max_tasks_per_child worker_max_memory_per_child",
    ),
    Group(
        Support.HONOURED,
        "logging",
        settings="""worker_hijack_root_logger worker_log_format worker_log_datefmt worker_task_log_format
            worker_task_log_datefmt worker_redirect_stdouts worker_redirect_stdouts_level""",
        options="resultrepr_maxsize",
        signals="setup_logging after_setup_logger after_setup_task_logger",
    ),
    Group(
        Support.HONOURED,
        "schedules",
        settings="beat_schedule beat_scheduler beat_cron_starting_deadline",
        signals="beat_init",
    ),
    Group(
        Support.WITHOUT_EFFECT,
        "Postroom's own settings configure the broker",
        settings="""broker_read_url broker_transport_options broker_port broker_user broker_password broker_vhost
            broker_use_ssl broker_login_method broker_heartbeat broker_heartbeat_checkrate broker_failover_strategy
            broker_connection_timeout broker_native_delayed_delivery_queue_type task_default_queue_type
            task_create_missing_queue_type worker_detect_quorum_queues""",
    ),
    Group(
        Support.WITHOUT_EFFECT,
        "a worker always reconnects, and lets its tasks finish meanwhile",
        settings="""broker_connection_retry broker_connection_retry_on_startup broker_connection_max_retries
            broker_channel_error_retry worker_cancel_long_running_tasks_on_connection_loss""",
    ),
    Group(
        Support.WITHOUT_EFFECT,
        "a publish stores the task on disk within Postroom's publish_timeout, or raises",
        settings="task_publish_retry task_publish_retry_policy task_default_delivery_mode",
        options="delivery_mode immediate mandatory",
    ),
    Group(
        Support.WITHOUT_EFFECT,
        "a worker adapts its prefetch by itself, and countdowns wait in the broker",
        settings="""worker_prefetch_multiplier worker_disable_prefetch worker_enable_prefetch_count_reduction
            worker_eta_task_limit""",
    ),
    Group(
        Support.WITHOUT_EFFECT,
        "a worker has its own timers and supervises its processes itself",
        settings="""worker_timer worker_timer_precision worker_lost_wait worker_proc_alive_timeout
            worker_pool_putlocks worker_pool_restarts""",
    ),
    Group(
        Support.WITHOUT_EFFECT,
        "--grace sets how long a shutdown waits for tasks",
        settings="worker_soft_shutdown_timeout worker_enable_soft_shutdown_on_idle",
    ),
    Group(
        Support.WITHOUT_EFFECT,
        "control commands need no queues, and revocations are always stored",
        settings="worker_enable_remote_control worker_state_db control_exchange control_queue_*",
    ),
    Group(
        Support.WITHOUT_EFFECT,
        "a failed task becomes a dead letter either way",
        settings="task_acks_on_failure",
        options="acks_on_failure",
    ),
    Group(
        Support.WITHOUT_EFFECT,
        "Celery's events are not sent",
        settings="event_exchange event_serializer event_queue_*",
        options="send_events",
    ),
    Group(
        Support.WITHOUT_EFFECT,
        "the result backend rpc:// cannot be used",
        settings="result_exchange result_exchange_type result_persistent",
    ),
    Group(Support.WITHOUT_EFFECT, "Celery's log lines have no colours", settings="worker_log_color"),
    Group(Support.WITHOUT_EFFECT, "Postroom manages Django's connections", settings="CELERY_DB_REUSE_MAX"),
    ONLY_FOR_BEAT,
    Group(
        Support.UNSUPPORTED,
        "tasks can be published only in protocol 2",
        "remove the setting",
        settings="task_protocol",
        is_problem=True,
    ),
    Group(
        Support.UNSUPPORTED,
        "threads replace the greenlets of gevent and eventlet, and a custom pool is not used",
        "choose prefork, threads or solo",
        settings="worker_pool",
        signals="eventlet_pool_*",
    ),
    Group(
        Support.UNSUPPORTED,
        "Postroom's worker replaces Celery's consumer",
        "move the class's work into signals",
        settings="worker_consumer worker_agent",
        is_problem=True,
    ),
    Group(
        Support.UNSUPPORTED,
        "a custom Request or Strategy is not used",
        "move its work into the task's before_start and on_failure; for celery-batches, use a BatchWorker",
        options="Request Strategy start_strategy",
        is_problem=True,
    ),
    Group(
        Support.UNSUPPORTED,
        "a host gets no queue of its own",
        "name one with -Q on each host",
        settings="worker_direct",
        is_problem=True,
    ),
    Group(
        Support.UNSUPPORTED,
        "Celery's heartbeats are not sent",
        "use --health for a liveness probe",
        signals="heartbeat_sent",
        is_problem=True,
    ),
    Group(
        Support.UNSUPPORTED,
        "Celery's pool does not start the processes",
        "use worker_init or worker_process_init instead of the signal, and --no-fork instead of spawn",
        settings="worker_pool_start_method",
        signals="worker_before_create_process",
    ),
    Group(Support.UNSUPPORTED, "no beat is embedded in a worker", "use beat_init", signals="beat_embedded_init"),
    Group(
        Support.UNSUPPORTED,
        "postroom worker takes no custom options",
        "read an environment variable",
        signals="user_preload_options",
    ),
    Group(
        Support.UNSUPPORTED,
        "Celery's events are not sent, so Flower and other monitors see nothing",
        "use Postroom's dashboard and postroom metrics",
        settings="worker_send_task_events task_send_sent_event",
    ),
    Group(
        Support.UNSUPPORTED,
        "there is no autoscaler",
        "give a fixed -c, and scale hosts by postroom_clear_seconds",
        settings="worker_autoscaler",
    ),
    Group(
        Support.UNSUPPORTED,
        "another transport may take precedence over postroom://",
        "remove the setting",
        settings="broker_transport",
    ),
)
