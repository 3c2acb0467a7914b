"""The numbers in the tables of limits are those of the code."""

import ast
import inspect
import re
from pathlib import Path

import pytest

import postroom
from postroom import Queue
from postroom.base.policy.budgets import TASKS, THREADS
from postroom.base.settings import HistoryOptions
from postroom.base.wire.message import check_id
from postroom.errors import DeclarationError, PostroomError

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "limits.md"
MIB, MB, HOUR, DAY = 1 << 20, 10**6, 3600, 86_400


def of(module: str, *names: str, unit: int = 1) -> list[float]:
    """Reads constants from a module's source, because some modules cannot be imported without a Django project."""
    source = Path(postroom.__file__).parent.joinpath(*module.split(".")).with_suffix(".py").read_text()
    values = {}
    for node in ast.parse(source).body:
        if isinstance(node, ast.Assign | ast.AnnAssign) and node.value is not None:
            values[ast.unparse(node.targets[0] if isinstance(node, ast.Assign) else node.target)] = node.value
    return [eval(ast.unparse(values[name])) / unit for name in names]


def expected() -> dict[str, list[float]]:
    """Returns the numbers of each row, by the beginning of its first cell."""
    max_bytes = inspect.signature(Queue.__init__).parameters["max_bytes"].default
    mail, errors = "processors.inbound_mail", "processors.errors"
    return {
        "a payload, as JSON": [max_bytes / MIB, *of("base.wire.message", "MAX_BODY_BYTES", unit=MIB)],
        "nesting": of("base.wire.codec", "SAFE_DEPTH"),
        "headers": of("base.wire.message", "MAX_HEADERS_BYTES", "MAX_HEADER_NAME_BYTES", "MAX_HEADER_TEXT_BYTES"),
        "an id": [128, 255],  # see test_limits_without_a_constant_are_enforced
        "`name=` of": of("base.wire.headers", "MAX_NAME_LENGTH"),
        "a key": of("base.wire.message", "MAX_KEY_BYTES"),
        "waiting for another": of("brokers.rabbitmq.readers", "TIMEOUT"),
        "the silence of": of("core.consumer.recoveries.orphans", "LOST_AFTER"),
        "a delay": of("base.wire.message", "MAX_DELAY", unit=DAY),
        "a `backoff` that is one number": of("base.policy.retry", "MAX_BACKOFF", unit=HOUR),
        "a wait for newer code": of("base.policy.retry", "NEWER_CODE_TIMEOUT", unit=DAY),
        "a dead letter's": of("base.exception_text", "MAX_ERROR_LENGTH", "MAX_TRACEBACK_LENGTH"),
        "deduplication": of("extensions.inbox.cleanup", "KEPT", unit=DAY),
        "cancellations": of("core.queues.deleted_events", "MAX_REPORTED")
        + of("core.queues.deleted_events", "MAX_REPORTED_BYTES", unit=10**6),
        "a kept result": of("base.wire.reply", "MAX_REPLY_BYTES", unit=MIB),
        "an attempt's output": of("extensions.output.writer", "MAX_OUTPUT_BYTES", unit=MB),
        "a schedule's name": of("extensions.schedules.schedules", "MAX_NAME_LENGTH"),
        "a cron expression": of("base.schedules.schedule_times", "MAX_CRON_LENGTH"),
        "a time zone's name": of("base.schedules.schedule_times", "MAX_ZONE_LENGTH"),
        "a reply": of("base.wire.reply", "MAX_REPLY_BYTES", unit=MIB),
        "pending requests": of("brokers.pending_requests", "MAX_PENDING"),
        "a step's result": [],
        "parallel steps": of("extensions.flows.steps", "MAX_ITEMS"),
        "a step's name": of("extensions.flows.definition", "MAX_NAME_LENGTH"),
        "a wait with an unknown": of("extensions.calls.arguments", "UNKNOWN_ARGUMENT_TIMEOUT", unit=60),
        "concurrent jobs": [*of("base.policy.concurrency", "DEFAULT_CEILING"), THREADS.urgent, TASKS.urgent],
        "former workers": of("django.dashboard.consumers", "MAX_FORMER"),
        "the name of a job": [100],  # see test_limits_without_a_constant_are_enforced
        "queues on": of("django.dashboard.overview", "MAX_QUEUES"),
        "connections for outgoing email": of("processors.email.sending", "DEFAULT_CONNECTIONS", "MAX_CONNECTIONS"),
        "prefetched jobs": of("base.policy.prefetch", "MAX_HELD"),
        "suspects of a crash": of("base.policy.blame", "MAX_SUSPECTS_AT_ONCE"),
        "RabbitMQ refusing": of("brokers.rabbitmq.republish", "FULL_AFTER"),
        "a Django task's wait": of("processors.tasks.shared_connection", "MAX_WAIT"),
        "a worker's search": of("core.consumer.unimported_search", "TIMEOUT", unit=60),
        "missed runs": of("base.schedules.schedule_times", "MAX_MISSED"),
        "a live event": of("live.send", "MAX_EVENT_BYTES", "MAX_EVENT_DEPTH"),
        "the history": [HistoryOptions().days, HistoryOptions().size / 10**9],
        "fields in": of("core.queues.option_parsers", "MAX_SEARCH_FIELDS"),
        "values of": of("core.history.attempt", "MAX_VALUES", "MAX_VALUE_LENGTH"),
        "a payload with": of("core.history.recorder", "MAX_PAYLOAD_BYTES"),
        "ids of a job": of("core.history.details", "MAX_ID_FIELDS") + of("core.history.attempt", "MAX_VALUES"),
        "a log with": of("core.history.log_tail", "MAX_LINES", "MAX_CHARACTERS"),
        "a recorded error": of("core.history.recorder", "MAX_ERROR_LENGTH", "MAX_TRACEBACK_LENGTH"),
        "attempts searched": of("operate.events.search_history", "RECENT"),
        "a small queue": of("operate.events.search_queues", "SMALL_QUEUE", "MAX_OVERTIME"),
        "late recording": of("core.history.stream", "MAX_WRITE_DELAY", unit=60),
        "output on a job": of("operate.events.output", "MAX_LENGTH", unit=1000)
        + of("extensions.results.output_rows", "MAX_LATEST"),
        "a running job": of("core.consumer.session.answers", "MAX_PAYLOAD_BYTES", unit=1000),
        "attempts in which": of("operate.events.item_times", "MAX_ATTEMPTS"),
        "jobs searched": of("brokers.interface.inspection", "MAX_PEEKED")
        + of("operate.events.search_queues", "MAX_DELAYED"),
        "one bulk action": of("cli.search", "MAX_SELECTED") + of("django.dashboard.search_actions", "MAX_SELECTED"),
        "attempts, children": of("operate.events.story", "MAX_ATTEMPTS", "MAX_CHILDREN"),
        "the audit log": of("extensions.results.results", "MAX_RETENTION", unit=DAY)
        + of("base.wire.stream", "STREAM_RETENTION", unit=DAY),
        "a reason": of("operate.events.audit", "MAX_TEXT_LENGTH"),
        "a mail's `text`": of(f"{mail}.html", "MAX_TEXT_LENGTH") + of(f"{mail}.mail", "MAX_FULL_TEXT_LENGTH"),
        "a mail's attachments": of(f"{mail}.mail", "MAX_ATTACHMENTS"),
        "a mail": of(f"{mail}.accept", "LARGEST") + of(f"{mail}.mime", "MAX_PARTS", "MAX_DEPTH"),
        "replies of one user": of(f"{mail}.workers", "MOST_ANSWERS"),
        "an error report": of(f"{errors}.envelope", "MAX_BYTES", unit=MIB)
        + of(f"{errors}.envelope", "MAX_ITEMS")
        + of(f"{errors}.envelope", "MAX_SKIPPED_BYTES", unit=MIB),
        "errors from one address": of(f"{errors}.rate_limit", "MAX_PER_MINUTE"),
    }


def test_each_row_has_the_numbers_of_the_code() -> None:
    wanted, stated = expected(), {}
    rows = [line.split("|")[1:3] for line in PAGE.read_text().splitlines() if line.startswith("| ")]
    for what, limit in rows:
        if what.strip() != "what":
            key = next((key for key in wanted if what.strip().startswith(key)), what)
            stated[key] = [int(number.replace(",", "")) for number in re.findall(r"\d+(?:,\d{3})*", limit)]
    assert stated == wanted


@pytest.mark.usefixtures("own_registry")
def test_limits_without_a_constant_are_enforced() -> None:
    Queue("q" * 100)
    with pytest.raises(DeclarationError):
        Queue("q" * 101)
    for longest in ("x" * 128, "€" * 85):
        check_id("q", longest)
        with pytest.raises(PostroomError):
            check_id("q", longest + "x")
