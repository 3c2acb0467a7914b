"""Reads the state of queues and consumers, finds problems, and sends alerts."""

from typing import TYPE_CHECKING

from postroom.base.system.lazy import lazy_names

__all__ = [
    "ALERTS_STREAM",
    "ALL_QUEUES",
    "DELAYED_SAMPLE_SIZE",
    "OUTBOX_BOUNDS",
    "PROMETHEUS_CONTENT_TYPE",
    "REPORT_TIMEOUT",
    "SHARED_CONSUMER",
    "AttemptCounts",
    "CheckResult",
    "DelayedCounter",
    "DelayedCounts",
    "Exporter",
    "Interval",
    "ListedQueue",
    "Measure",
    "MetricsReader",
    "ProblemFinder",
    "QueueListing",
    "backlog_as_json",
    "check_live_servers",
    "check_outbox",
    "check_queues",
    "declared_bounds",
    "diagnose_application",
    "diagnose_extensions",
    "diagnose_password_in_url",
    "diagnose_secrets_file",
    "figures_of_listed_queue",
    "held_back",
    "kubernetes_label",
    "latest_attempt_of_schedule",
    "list_queues",
    "list_queues_in_broker",
    "list_schedules",
    "percentile",
    "prometheus_text",
    "queues_by_consumer",
    "run_schedule_now",
    "send_alerts",
    "send_test_alert",
    "worker_status",
]

if TYPE_CHECKING:
    from .alerts import send_alerts
    from .backlog import SHARED_CONSUMER, backlog_as_json, kubernetes_label, queues_by_consumer
    from .bottlenecks import held_back
    from .delayed import DELAYED_SAMPLE_SIZE, DelayedCounter, DelayedCounts
    from .doctor import (
        diagnose_application,
        diagnose_extensions,
        diagnose_password_in_url,
        diagnose_secrets_file,
        send_test_alert,
    )
    from .exporter import Exporter
    from .figures import figures_of_listed_queue
    from .listing import REPORT_TIMEOUT, ListedQueue, QueueListing, list_queues, list_queues_in_broker
    from .metrics import ALL_QUEUES, AttemptCounts, Interval, MetricsReader, percentile
    from .problems import ProblemFinder
    from .problems.alerts import ALERTS_STREAM
    from .prometheus import PROMETHEUS_CONTENT_TYPE, prometheus_text
    from .queue_checks import check_queues
    from .run_checks import (
        OUTBOX_BOUNDS,
        CheckResult,
        Measure,
        check_live_servers,
        check_outbox,
        declared_bounds,
        worker_status,
    )
    from .schedule_attempts import latest_attempt_of_schedule
    from .schedule_list import list_schedules, run_schedule_now
else:
    __getattr__ = lazy_names(
        __name__,
        {
            ".alerts": ("send_alerts",),
            ".backlog": ("SHARED_CONSUMER", "backlog_as_json", "kubernetes_label", "queues_by_consumer"),
            ".bottlenecks": ("held_back",),
            ".delayed": ("DELAYED_SAMPLE_SIZE", "DelayedCounter", "DelayedCounts"),
            ".doctor": (
                "diagnose_application",
                "diagnose_extensions",
                "diagnose_password_in_url",
                "diagnose_secrets_file",
                "send_test_alert",
            ),
            ".exporter": ("Exporter",),
            ".figures": ("figures_of_listed_queue",),
            ".listing": ("ListedQueue", "QueueListing", "REPORT_TIMEOUT", "list_queues", "list_queues_in_broker"),
            ".metrics": ("ALL_QUEUES", "AttemptCounts", "Interval", "MetricsReader", "percentile"),
            ".problems": ("ProblemFinder",),
            ".problems.alerts": ("ALERTS_STREAM",),
            ".prometheus": ("PROMETHEUS_CONTENT_TYPE", "prometheus_text"),
            ".queue_checks": ("check_queues",),
            ".run_checks": (
                "CheckResult",
                "Measure",
                "OUTBOX_BOUNDS",
                "check_live_servers",
                "check_outbox",
                "declared_bounds",
                "worker_status",
            ),
            ".schedule_attempts": ("latest_attempt_of_schedule",),
            ".schedule_list": ("list_schedules", "run_schedule_now"),
        },
    )
