"""The numbers in the tables of limits are those of the code."""

import ast
import inspect
import re
from pathlib import Path

import pytest

import postroom
from postroom import Queue
from postroom.base.policy.budgets import TASKS, THREADS, BudgetLimits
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
    message, mail, errors = "base.wire.message", "processors.inbound_mail", "processors.errors"
    return {
        "a job's arguments": [max_bytes / MIB, *of(message, "MAX_BODY_BYTES", unit=MIB)],
        "nested lists": of("base.wire.codec", "SAFE_DEPTH"),
        "a job's headers": of(message, "MAX_HEADERS_BYTES", "MAX_HEADER_NAME_BYTES", "MAX_HEADER_TEXT_BYTES"),
        "a job's id": [128, 255],  # see test_limits_without_a_constant_are_enforced
        "the name of a job": [100],  # see test_limits_without_a_constant_are_enforced
        "the argument `name`": of("base.wire.headers", "MAX_NAME_LENGTH"),
        "a key": of(message, "MAX_KEY_BYTES"),
        "a job's `cost`": [],
        "the period of a rate": of(message, "MAX_DELAY", unit=DAY),
        "a delay": of(message, "MAX_DELAY", unit=DAY),
        "`retry_for`": of(message, "MAX_DELAY", unit=DAY),
        "the time for which `once=True`": of("extensions.inbox.cleanup", "KEPT", unit=DAY),
        "the wait for a missing worker": of("core.consumer.reporting.work_notices", "MARGIN")
        + of("core.consumer.reporting.work_notices", "MAX_SECONDS", unit=HOUR),
        "the wait of a job that needs newer code": of("base.policy.retry", "NEWER_CODE_TIMEOUT", unit=DAY),
        "a schedule's name": of("extensions.schedules.schedules", "MAX_NAME_LENGTH"),
        "a cron expression": of("base.schedules.schedule_times", "MAX_CRON_LENGTH"),
        "a time zone's name": of("base.schedules.schedule_times", "MAX_ZONE_LENGTH"),
        "parts that an argument": of("base.wire.message", "MAX_BODY_BYTES", unit=MIB)
        + of("extensions.flows.step_call", "MAX_SHARED_BYTES", unit=1 << 30),
        "missed runs": of("base.schedules.schedule_times", "MAX_MISSED"),
        "a job's stored result": of("base.wire.reply", "MAX_REPLY_BYTES", unit=MIB),
        "the output of": of("extensions.output.writer", "MAX_OUTPUT_BYTES", unit=MB),
        "a step's result": [],
        "a step's name": of("extensions.flows.definition", "MAX_NAME_LENGTH"),
        "parallel steps": of("extensions.flows.steps", "MAX_ITEMS"),
        "enqueues of one": of("extensions.flows.later_starts", "MAX_PARKED"),
        "the reply to": of("base.wire.reply", "MAX_REPLY_BYTES", unit=MIB),
        "unanswered requests": of("brokers.pending_requests", "MAX_PENDING"),
        "the history": [HistoryOptions().days, HistoryOptions().size / 10**9],
        "an error in the history": of("core.history.recorder", "MAX_ERROR_LENGTH", "MAX_TRACEBACK_LENGTH"),
        "an error in a dead letter": of("base.exception_text", "MAX_ERROR_LENGTH", "MAX_TRACEBACK_LENGTH"),
        "the secrets that": of("base.masking.job_secrets", "MAX_FIRST", "MAX_LATEST"),
        "the arguments that": of("core.history.recorder", "MAX_PAYLOAD_BYTES"),
        "the log that": of("core.history.log_tail", "MAX_LINES", "MAX_CHARACTERS"),
        "the ids that": of("core.history.details", "MAX_ID_FIELDS") + of("core.history.attempt", "MAX_VALUES"),
        "fields in": of("core.queues.option_parsers", "MAX_SEARCH_FIELDS"),
        "values of": of("core.history.attempt", "MAX_VALUES", "MAX_VALUE_LENGTH"),
        "jobs that one search": of("cli.search", "MAX_SELECTED")
        + of("django.dashboard.search_actions", "MAX_SELECTED"),
        "dropped dead letters": of("core.queues.deleted_events", "MAX_REPORTED"),
        "deleted jobs": of("core.queues.deleted_events", "MAX_REPORTED")
        + of("core.queues.deleted_events", "MAX_REPORTED_BYTES", unit=MB),
        "a reason": of("operate.events.audit", "MAX_TEXT_LENGTH"),
        "a live event": of("live.send", "MAX_EVENT_BYTES", "MAX_EVENT_DEPTH"),
        "connections for outgoing email": of("processors.email.sending", "DEFAULT_CONNECTIONS", "MAX_CONNECTIONS"),
        "an inbound email": of(f"{mail}.accept", "LARGEST") + of(f"{mail}.mime", "MAX_PARTS", "MAX_DEPTH"),
        "the text of": of(f"{mail}.html", "MAX_TEXT_LENGTH") + of(f"{mail}.mail", "MAX_FULL_TEXT_LENGTH"),
        "attachments of": of(f"{mail}.mail", "MAX_ATTACHMENTS"),
        "one user's email replies": of(f"{mail}.workers", "MOST_ANSWERS"),
        "an error report": of(f"{errors}.envelope", "MAX_BYTES", unit=MIB)
        + of(f"{errors}.envelope", "MAX_ITEMS")
        + of(f"{errors}.envelope", "MAX_SKIPPED_BYTES", unit=MIB),
        "error reports from": of(f"{errors}.rate_limit", "MAX_PER_MINUTE"),
    }


def test_each_row_has_the_numbers_of_the_code() -> None:
    wanted, stated = expected(), {}
    rows = [line.split("|")[1:3] for line in PAGE.read_text().splitlines() if line.startswith("| ")]
    for what, limit in rows:
        if what.strip() != "what":
            key = next((key for key in wanted if what.strip().startswith(key)), what)
            stated[key] = [int(number.replace(",", "")) for number in re.findall(r"\d+(?:,\d{3})*", limit)]
    assert stated == wanted


@pytest.mark.parametrize(("jobs", "limits"), [("synchronous jobs, each on a thread", THREADS), ("async jobs", TASKS)])
def test_the_budgets_of_a_worker_are_those_of_the_code(jobs: str, limits: BudgetLimits) -> None:
    assert f"| {jobs} | {limits.growth:,} | {limits.urgent:,} |" in PAGE.with_name("workers.md").read_text()


@pytest.mark.usefixtures("own_registry")
def test_limits_without_a_constant_are_enforced() -> None:
    Queue("q" * 100)
    with pytest.raises(DeclarationError):
        Queue("q" * 101)
    for longest in ("x" * 128, "€" * 85):
        check_id("q", longest)
        with pytest.raises(PostroomError):
            check_id("q", longest + "x")
