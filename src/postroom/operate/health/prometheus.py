"""All numbers in Prometheus's text format: https://prometheus.io/docs/instrumenting/exposition_formats/

Counters begin at 0 for queues, and for up to 200 known names in each; further names count as ``(other)``. A name that
was not known appears only with its first attempt, which ``increase()`` misses. So do a queue's histograms.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import accumulate
from typing import Final

from postroom.base.policy.checks import CheckState, Level
from postroom.base.problem import Problem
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
"""The content type."""

COUNTS_TIMEOUT: Final = 1.0
"""Seconds to wait until the consumers' earlier counts have been read."""

OUTCOMES: Final = ("consumed", "failed", "retried", "buried", "dropped")

Samples = Iterable[tuple[Mapping[str, str], float | None]]
"""Labels, and the value. None: it is unknown, so the sample is left out."""


def prometheus_text(broker: Broker, history: MetricsReader, finder: ProblemFinder) -> str:
    """Returns all metrics in Prometheus's text format. While the broker is unavailable, only ``format_broker_up``,
    the problems, the outboxes and live connections. Raises PostroomError if no queue is known."""
    outboxes = read_outboxes()
    try:
        listed = list_queues(broker, [], outboxes, flows=True)
    except BrokerError:
        listed = QueueListing([], None)
    up = listed.delayed is not None or any(state.figures for state in listed.queues)
    parts = [format_broker_up(up)]
    if up:
        parts += _now(listed)
    if up and history.wait(COUNTS_TIMEOUT):  # Prometheus would take incomplete counts for a reset
        queues = [state.queue for state in listed.queues if not is_stream(state.queue)]
        parts += [*_since_midnight(history.today(), queues), *_by_name(_counts_of_known_names(history))]
    # Users' rules select problems by the label queue, so a few queues with one cause each keep their series.
    parts.append(format_problems(combine_by_cause(finder.find_by_queue(listed if up else None), MANY_QUEUES)))
    parts += _in_outboxes(outboxes)
    if settings().live_secret is not None:
        host, port = "127.0.0.1", settings().live_port
        measures = service_checks.check_live_servers([(host, port)]).measures
        clients = [({"server": f"{host}:{port}"}, measure.value) for measure in measures]
        parts.append(_family("live_connections", "gauge", "Browsers connected to the live server.", clients))
    return "".join(parts)


def incomplete_text(up: bool, outboxes: list[OutboxState]) -> str:
    """Returns what is served if ``prometheus_text`` takes too long. ``up`` says whether the broker answers."""
    if up:
        problem = Problem(Level.UNKNOWN, CheckState.CANNOT_CHECK, "metrics", "reading them takes too long")
    else:
        problem = Problem(Level.CRITICAL, CheckState.NO_BROKER, "broker", "it does not answer")
    return "".join([format_broker_up(up), format_problems([problem]), *_in_outboxes(outboxes)])


def format_broker_up(up: bool) -> str:
    """Returns the metric ``postroom_broker_up``, with which every text begins."""
    return _family("broker_up", "gauge", "1 if the broker answers, and 0 if not.", [({}, int(up))])


def _now(listed: QueueListing) -> Iterator[str]:
    """Yields the gauges that come from the broker and the consumers."""

    def gauge(name: str, help: str, value: Callable[[ListedQueue, Figures], float | None]) -> str:
        samples = [
            ({"queue": each.queue}, value(each, each.figures)) for each in listed.queues if each.figures is not None
        ]
        return _family(name, "gauge", help, samples)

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
    delayed = [({"queue": each.queue}, each.figures.delayed) for each in listed.queues if each.figures is not None]
    if all(value is None for _, value in delayed):  # RabbitMQ knows only the sum
        delayed = [({}, listed.delayed)]
    yield _family("delayed_events", "gauge", "Jobs that are not due yet.", delayed)


def format_problems(found: list[Problem]) -> str:
    """Returns the metric ``postroom_problem``. Problems with the same labels share a sample."""
    kinds = dict.fromkeys((each.subject, each.state.value, each.level.name.lower()) for each in found)
    samples = [({"queue": subject, "state": state, "severity": level}, 1) for subject, state, level in kinds]
    return _family("problem", "gauge", "1 for each problem that the dashboard and postroom doctor show.", samples)


def _since_midnight(used: Mapping[str, Counts], queues: Iterable[str]) -> Iterator[str]:
    """Yields the consumers' counters and histograms. Every process that reads them gets the same numbers. ``used``
    has the counts of the queues with recent records. The other ``queues`` have no histograms, to save series."""
    # Counters start at zero, because increase() does not see the first value of a series.
    today = {**dict.fromkeys(queues, Counts()), **used}
    attempts = [
        ({"queue": queue, "outcome": outcome}, getattr(counts, outcome))
        for queue, counts in today.items()
        for outcome in OUTCOMES
    ]
    yield _family("attempts_total", "counter", "Attempts to run a job, by their outcome.", attempts)
    took = {queue: (counts.durations, counts.seconds) for queue, counts in used.items()}
    yield _histogram("consume_seconds", "How long a job took.", took)
    waited = {queue: (counts.waits, counts.waited) for queue, counts in used.items()}
    yield _histogram("wait_seconds", "Time from enqueueing to the start.", waited)
    started = [({"queue": queue}, counts.started) for queue, counts in today.items()]
    yield _family("executors_started_total", "counter", "Executors that were started.", started)
    died = [({"queue": queue}, counts.died) for queue, counts in today.items()]
    yield _family("executors_died_total", "counter", "Executors that ended without being told to.", died)


def _counts_of_known_names(history: MetricsReader) -> dict[str, dict[str, Outcomes]]:
    """Returns today's counts by queue and name, with zeros for names that are declared or were used yesterday."""
    known = history.names_of_yesterday()
    known += [(queue, job) for queue, assignment in registry.assignments().items() for job in assignment.jobs]
    for extension in current().extensions.select(Extension.event_names):
        known += extension.event_names()
    counts: dict[str, dict[str, Outcomes]] = {queue: dict(each) for queue, each in history.today_by_name().items()}
    for queue, name in known:
        if len(of_queue := counts.setdefault(queue, {})) < MAX_NAMES:
            of_queue.setdefault(name, Outcomes())
    return counts


def _by_name(today: Mapping[str, Mapping[str, Outcomes]]) -> Iterator[str]:
    """Yields the counters of the events that have a name. They have no histograms, which need many series."""
    named = [({"queue": queue, "name": name}, counts) for queue in today for name, counts in today[queue].items()]
    attempts = [(labels | {"outcome": each}, getattr(counts, each)) for labels, counts in named for each in OUTCOMES]
    yield _family("named_attempts_total", "counter", "Attempts by the job's name and their outcome.", attempts)
    took = [(labels, counts.seconds) for labels, counts in named]
    yield _family("named_consume_seconds_total", "counter", "The run time of succeeded jobs, by name.", took)


def _in_outboxes(outboxes: list[OutboxState]) -> Iterator[str]:
    known = [each for each in outboxes if not each.error]
    waiting = [
        ({"database": each.name, "queue": queue}, events)
        for each in known
        for queue, events in sorted(each.waiting.items())
    ]
    depths = [(labels, events.depth) for labels, events in waiting]
    yield _family("outbox_events", "gauge", "Jobs that wait in the outbox.", depths)
    ages = [({"database": each.name}, each.age() or 0) for each in known]
    yield _family("outbox_oldest_age_seconds", "gauge", "How long the oldest job has waited there.", ages)
    relays = [({"database": each.name}, each.relays) for each in known]
    yield _family("relays", "gauge", "Relays that empty the outbox.", relays)


def _family(name: str, kind: str, help: str, samples: Samples) -> str:
    lines = [f"postroom_{name}{_labels(labels)} {value}\n" for labels, value in samples if value is not None]
    return _head(name, kind, help) + "".join(lines) if lines else ""


def _histogram(name: str, help: str, queues: Mapping[str, tuple[list[int], float]]) -> str:
    """Formats a histogram. ``queues`` has each queue's bucket counts, and the sum of its values."""
    lines = [_head(name, "histogram", help)] if queues else []
    for queue, (buckets, total) in queues.items():
        for bound, count in zip([*map("{:g}".format, BOUNDS), "+Inf"], accumulate(buckets), strict=True):
            lines.append(f"postroom_{name}_bucket{_labels({'queue': queue, 'le': bound})} {count}\n")
        lines.append(f"postroom_{name}_sum{_labels({'queue': queue})} {total}\n")
        lines.append(f"postroom_{name}_count{_labels({'queue': queue})} {sum(buckets)}\n")
    return "".join(lines)


def _head(name: str, kind: str, help: str) -> str:
    return f"# HELP postroom_{name} {help}\n# TYPE postroom_{name} {kind}\n"


def _labels(labels: Mapping[str, str]) -> str:
    escaped = [f'{name}="{_label(value)}"' for name, value in labels.items()]
    return f"{{{','.join(escaped)}}}" if escaped else ""


def _label(value: str) -> str:
    """Escapes a label's value. The format has escapes only for line ends, quotes and backslashes."""
    return "\n".join(map(safe, value.split("\n"))).translate(_ESCAPES)


_ESCAPES: Final = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})
