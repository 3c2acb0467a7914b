"""All numbers in Prometheus's text format: https://prometheus.io/docs/instrumenting/exposition_formats/

Counters begin at 0 for queues, and for up to 200 known names in each; further names count as ``(other)``. A name that
was not known appears only with its first attempt, which ``increase()`` misses. So do a queue's histograms.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import accumulate
from typing import Final

from postroom.base.policy.checks import CheckState, Level
from postroom.base.problem import Problem, cannot_check
from postroom.base.text.printable import safe
from postroom.base.wire.stream import is_stream
from postroom.brokers.base import Broker
from postroom.brokers.interface.inspection import Figures
from postroom.core.consumer.recording.metrics_records import BOUNDS, MAX_NAMES, Counts, Outcomes
from postroom.core.queues import registry
from postroom.core.runtime.extension import Extension
from postroom.core.runtime.runtime import current, settings
from postroom.errors import BrokerError
from postroom.operate.events.outbox import OutboxState, read_outboxes

from . import service_checks
from .listing import ListedQueue, QueueListing, list_queues
from .metrics import MetricsReader
from .problems import MANY_QUEUES, ProblemFinder, combine_by_cause

PROMETHEUS_CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"


COUNTS_TIMEOUT: Final = 1.0
"""Seconds to wait until the consumers' earlier counts have been read."""

OUTCOMES: Final = ("consumed", "failed", "retried", "buried", "dropped")

Samples = Iterable[tuple[Mapping[str, str], float | None]]
"""The labels and the value of each sample. A sample whose value is None is left out."""


def prometheus_text(broker: Broker, history: MetricsReader, finder: ProblemFinder) -> str:
    """Returns all metrics in Prometheus's text format.

    While the broker is unavailable, the text has only ``postroom_broker_up``, the problems, the outboxes and the live
    connections. Raises PostroomError if no queue is known.
    """
    outboxes = read_outboxes()
    try:
        listing = list_queues(broker, [], outboxes, flows=True)
    except BrokerError:
        listing = QueueListing([], delayed=None)
    up = listing.delayed is not None or any(state.figures for state in listing.queues)
    parts = [format_broker_up(up=up)]
    if up:
        parts += _format_gauges(listing)
    if up and history.wait(COUNTS_TIMEOUT):  # Prometheus would take incomplete counts for a reset
        queues = [state.queue for state in listing.queues if not is_stream(state.queue)]
        parts += [
            *_format_counters(history.today(), queues),
            *_format_named_counters(_counts_of_known_names(history)),
        ]
    # Users' rules select problems by the label queue, so a few queues with one cause each keep their series.
    problems = finder.find_by_queue(listing if up else None)
    parts.append(format_problems(combine_by_cause(problems, min_queues=MANY_QUEUES)))
    parts += _format_outboxes(outboxes)
    if settings().live_secret is not None:
        host = "127.0.0.1"
        port = settings().live_port
        measures = service_checks.check_live_servers([(host, port)]).measures
        clients = [({"server": f"{host}:{port}"}, measure.value) for measure in measures]
        parts.append(_format_family("live_connections", "gauge", "Browsers connected to the live server.", clients))
    return "".join(parts)


def incomplete_text(up: bool, outboxes: list[OutboxState]) -> str:
    """Returns what is served if ``prometheus_text`` takes too long. ``up`` says whether the broker answers."""
    if up:
        problem = cannot_check("metrics", "Reading them timed out.", remedy="")
    else:
        problem = Problem(Level.CRITICAL, CheckState.NO_BROKER, "broker", "The broker is not responding.")
    return "".join([format_broker_up(up=up), format_problems([problem]), *_format_outboxes(outboxes)])


def format_broker_up(up: bool) -> str:
    """Returns the metric ``postroom_broker_up``, with which every text begins."""
    return _format_family("broker_up", "gauge", "1 if the broker answers, and 0 if not.", [({}, int(up))])


def _format_gauges(listing: QueueListing) -> Iterator[str]:
    """Yields the gauges that come from the broker and the consumers."""

    def gauge(name: str, help_text: str, value: Callable[[ListedQueue, Figures], float | None]) -> str:
        samples = [
            ({"queue": state.queue}, value(state, state.figures))
            for state in listing.queues
            if state.figures is not None
        ]
        return _format_family(name, "gauge", help_text, samples)

    yield gauge("ready_events", "Jobs that wait in the queue.", lambda _, figures: figures.ready)
    yield gauge("in_hand_events", "Jobs that workers hold.", lambda _, figures: figures.in_hand)
    yield gauge("put_off_events", "Jobs that the queue's limits have postponed.", lambda state, _: state.put_off)
    yield gauge("dead_letters", "Dead letters.", lambda _, figures: figures.dead)
    yield gauge("waiting_flows", "Flows that wait for steps or a notification.", lambda state, _: state.waiting_flows)
    yield gauge("oldest_event_age_seconds", "Age of the oldest waiting job.", lambda _, figures: figures.oldest)
    yield gauge(
        "clear_seconds", "Time until the queue is empty, if nothing new comes.", lambda state, _: state.time_to_clear
    )
    yield gauge(
        "longest_running_seconds",
        "Run time of the longest-running job; 0 if none is running.",
        lambda state, _: state.running.seconds if state.running else 0,
    )
    yield gauge("consumers", "Workers of the queue.", lambda _, figures: figures.consumers)
    yield gauge(
        "executors",
        "Processes that run the queue's jobs.",
        lambda state, _: sum(report.executors for report in state.reports),
    )
    yield gauge("paused", "1 if the queue is paused, and 0 if not.", lambda _, figures: int(figures.paused))
    delayed = [
        ({"queue": state.queue}, state.figures.delayed) for state in listing.queues if state.figures is not None
    ]
    if all(value is None for _, value in delayed):  # RabbitMQ knows only the sum
        delayed = [({}, listing.delayed)]
    yield _format_family("delayed_events", "gauge", "Jobs that are not due yet.", delayed)


def format_problems(problems: list[Problem]) -> str:
    """Returns the metric ``postroom_problem``. Problems with the same labels share a sample."""
    label_sets = dict.fromkeys(
        (problem.subject, problem.state.value, problem.level.name.lower()) for problem in problems
    )
    samples = [({"queue": subject, "state": state, "severity": level}, 1) for subject, state, level in label_sets]
    return _format_family(
        "problem", "gauge", "1 for each problem that the dashboard and postroom doctor show.", samples
    )


def _format_counters(recorded_counts: Mapping[str, Counts], queues: Iterable[str]) -> Iterator[str]:
    """Yields the consumers' counters and histograms. Every process that reads them gets the same numbers.
    ``recorded_counts`` has the counts of the queues with recent records. The other ``queues`` have no histograms, to
    save series."""
    # Counters start at zero, because increase() does not see the first value of a series.
    today = {**dict.fromkeys(queues, Counts()), **recorded_counts}
    attempts = []
    for queue, counts in today.items():
        attempts += _outcome_samples({"queue": queue}, counts)
    yield _format_family("attempts_total", "counter", "Attempts to run a job, by their outcome.", attempts)
    durations = {queue: (counts.durations, counts.seconds) for queue, counts in recorded_counts.items()}
    yield _format_histogram("consume_seconds", "How long a job took.", durations)
    waits = {queue: (counts.waits, counts.waited) for queue, counts in recorded_counts.items()}
    yield _format_histogram("wait_seconds", "Time from enqueueing to the start.", waits)
    starts = [({"queue": queue}, counts.started) for queue, counts in today.items()]
    yield _format_family("executors_started_total", "counter", "Executors that were started.", starts)
    deaths = [({"queue": queue}, counts.died) for queue, counts in today.items()]
    yield _format_family("executors_died_total", "counter", "Executors that ended without being told to.", deaths)


def _counts_of_known_names(history: MetricsReader) -> dict[str, dict[str, Outcomes]]:
    """Returns today's counts by queue and name, with zeros for names that are declared or were used yesterday."""
    known_names = history.names_of_yesterday()
    for queue, assignment in registry.assignments().items():
        known_names += [(queue, job) for job in assignment.jobs]
    for extension in current().extensions.select(Extension.event_names):
        known_names += extension.event_names()
    counts: dict[str, dict[str, Outcomes]] = {}
    for queue, recorded_counts in history.today_by_name().items():
        counts[queue] = dict(recorded_counts)
    for queue, name in known_names:
        counts_by_name = counts.setdefault(queue, {})
        if len(counts_by_name) < MAX_NAMES:
            counts_by_name.setdefault(name, Outcomes())
    return counts


def _format_named_counters(today: Mapping[str, Mapping[str, Outcomes]]) -> Iterator[str]:
    """Yields the counters of the events that have a name. They have no histograms, which need many series."""
    attempts = []
    durations = []
    for queue, counts_by_name in today.items():
        for name, counts in counts_by_name.items():
            labels = {"queue": queue, "name": name}
            attempts += _outcome_samples(labels, counts)
            durations.append((labels, counts.seconds))
    yield _format_family("named_attempts_total", "counter", "Attempts by the job's name and their outcome.", attempts)
    yield _format_family(
        "named_consume_seconds_total", "counter", "The run time of succeeded jobs, by name.", durations
    )


def _outcome_samples(labels: dict[str, str], counts: Outcomes) -> list[tuple[dict[str, str], int]]:
    return [(labels | {"outcome": outcome}, getattr(counts, outcome)) for outcome in OUTCOMES]


def _format_outboxes(outboxes: list[OutboxState]) -> Iterator[str]:
    readable_outboxes = [outbox for outbox in outboxes if not outbox.error]
    depths = []
    for outbox in readable_outboxes:
        for queue, backlog in sorted(outbox.waiting.items()):
            depths.append(({"database": outbox.name, "queue": queue}, backlog.depth))
    yield _format_family("outbox_events", "gauge", "Jobs that wait in the outbox.", depths)
    ages = [({"database": outbox.name}, outbox.age() or 0) for outbox in readable_outboxes]
    yield _format_family("outbox_oldest_age_seconds", "gauge", "How long the oldest job has waited there.", ages)
    relays = [({"database": outbox.name}, outbox.relays) for outbox in readable_outboxes]
    yield _format_family("relays", "gauge", "Relays that empty the outbox.", relays)


def _format_family(name: str, kind: str, help_text: str, samples: Samples) -> str:
    lines = [f"postroom_{name}{_format_labels(labels)} {value}\n" for labels, value in samples if value is not None]
    if not lines:
        return ""
    return _format_header(name, kind, help_text) + "".join(lines)


def _format_histogram(name: str, help_text: str, queues: Mapping[str, tuple[list[int], float]]) -> str:
    """Formats a histogram. ``queues`` has each queue's bucket counts, and the sum of its values."""
    if not queues:
        return ""
    lines = [_format_header(name, "histogram", help_text)]
    upper_bounds = [f"{bound:g}" for bound in BOUNDS] + ["+Inf"]
    for queue, (buckets, total) in queues.items():
        for bound, count in zip(upper_bounds, accumulate(buckets), strict=True):
            lines.append(f"postroom_{name}_bucket{_format_labels({'queue': queue, 'le': bound})} {count}\n")
        lines.append(f"postroom_{name}_sum{_format_labels({'queue': queue})} {total}\n")
        lines.append(f"postroom_{name}_count{_format_labels({'queue': queue})} {sum(buckets)}\n")
    return "".join(lines)


def _format_header(name: str, kind: str, help_text: str) -> str:
    return f"# HELP postroom_{name} {help_text}\n# TYPE postroom_{name} {kind}\n"


def _format_labels(labels: Mapping[str, str]) -> str:
    pairs = [f'{name}="{_escape_label(value)}"' for name, value in labels.items()]
    if not pairs:
        return ""
    return "{" + ",".join(pairs) + "}"


def _escape_label(value: str) -> str:
    """Escapes a label's value. The format has escapes only for line ends, quotes and backslashes."""
    return "\n".join(map(safe, value.split("\n"))).translate(_ESCAPES)


_ESCAPES: Final = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})
