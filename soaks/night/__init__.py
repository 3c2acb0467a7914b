"""Stages faults in a running shop, and checks that each sends an alert and that a healthy shop sends none.

Its rows run at the same time:

``faults``
    stages the faults of ``faults.py`` on a small Django shop with default thresholds, after four healthy minutes from
    which Postroom learns what is usual. Each must be named with its cause, in an alert and on the dashboard's first
    page, within 5 minutes, and be reported as resolved after it is mended, but not before. The faults of jobs and
    flows go on for three minutes after a restart of their consumer. Nothing is backdated: a pause becomes old by
    waiting. A fault's name is a row too.
``healthy``
    runs another shop for 30 minutes or ``seconds``, with bursts, rare failures, deploys, short pauses and a queue
    that is scaled to zero. It must send nothing.
``checks``
    is ``checks.py``, on RabbitMQ and PostgreSQL. It is the short form, and all that runs on RabbitMQ.

``python -m soaks.night`` runs the shop for a person, and stages one fault at a time."""

import re
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from testbed.result import Result, progress
from testbed.scene import until

from . import checks
from .faults import ALONE, FAULTS, Expected, Unavailable
from .shop import CONSUMERS, Shop, shop

ROWS = ("faults", "healthy", "checks", *FAULTS)
WARM_UP = 240.0
HEALTHY = 1800.0
WITHIN = 300.0
RESOLVED_WITHIN = 900.0
AFTER_RESTART = 180.0
"""Seconds for which a fault goes on after a restart. A problem that is missing for two minutes is resolved."""
EVENT_EVERY = 200.0
"""Seconds between the deploys and pauses of the healthy shop."""


def run(broker: str | None = None, short: bool = False, row: str | None = None, seconds: float = HEALTHY) -> Result:
    result = Result("night" if broker is None else f"night-{broker}")
    servers = [broker] if broker else ["rabbitmq", "postgresql"]
    rows: dict[str, Callable[[], None]] = {
        "faults": partial(_faults, result, list(FAULTS)),
        "healthy": partial(_healthy, result, seconds),
        "checks": partial(checks.run, result, servers, short),
    }
    if row is not None:
        chosen = [rows.get(row) or partial(_faults, result, [row])]
    else:
        chosen = [rows["checks"]] if short or broker == "rabbitmq" else list(rows.values())
    with ThreadPoolExecutor() as threads:
        for running in [threads.submit(each) for each in chosen]:
            running.result()
    return result


def _faults(result: Result, names: Sequence[str]) -> None:
    outcomes: dict[str, dict[str, Any]] = {}
    with shop() as its, ThreadPoolExecutor(len(names)) as threads:
        progress(f"night: the shop warms up; its dashboard is {its.dashboard}, its logs are in {its.here.folder}")
        time.sleep(WARM_UP)
        early = [body["text"] for _, body in its.webhook.received]
        for wave in ([name for name in names if name not in ALONE], *([name] for name in names if name in ALONE)):
            outcomes |= zip(wave, threads.map(partial(_stage, its), wave), strict=True)
        alerts = [f"{each['key']} ({each['reason']})" for each in its.webhook.entries("problems")]
        result.note(faults=outcomes, alerts=alerts, messages=len(its.webhook.received), before_any_fault=early)
    staged = [each for each in outcomes.values() if "skipped" not in each]
    result.at_least("faults_staged", len(staged), len(names))
    result.at_most("alerts_before_any_fault", len(early), 0)
    result.at_most("not_in_an_alert", sum(None in each["alert_after"] for each in staged), 0)
    result.at_most("not_on_the_first_page", sum(None in each["page_after"] for each in staged), 0)
    result.at_most("resolved_early", sum(bool(each["resolved_early"]) for each in staged), 0)
    result.at_most("not_named_after_a_restart", sum(each.get("named_after_restart") is False for each in staged), 0)
    result.at_most("not_resolved", sum(each["resolved_after"] is None for each in staged), 0)


def _stage(its: Shop, name: str) -> dict[str, Any]:
    """Stages a fault and mends it. Returns the seconds until each report, or None for one that did not come."""
    outcome: dict[str, Any] = {"alert_after": [], "page_after": [], "text": [], "resolved_after": None}
    began = staged_at = time.monotonic()
    key = subject = None
    try:
        for expected in FAULTS[name](its):
            alert, alerted, shown = _await_reports(its, expected, began)
            key, subject = (alert["key"], alert["queue"]) if alert else (key, subject)
            text = alert["what"] if alert else None
            progress(f"night: {name}: alert after {alerted} s, on the first page after {shown} s: {text}")
            if alerted is None or shown is None:
                progress(f"night: {name}: expected {expected}; the first page says: {its.first_page()[:6000]}")
            for field, value in (("alert_after", alerted), ("page_after", shown), ("text", text)):
                outcome[field].append(value)
            if expected.restart:
                its.deploy(expected.restart)
                time.sleep(AFTER_RESTART)
                outcome["named_after_restart"] = until(partial(_is_on_first_page, its, expected), 20, 1)
            resolved = its.webhook.entries("resolved", staged_at)
            outcome["resolved_early"] = [each["key"] for each in resolved if each["queue"] == subject]
            if outcome["resolved_early"] or outcome.get("named_after_restart") is False:
                progress(f"night: {name}: lost too early: {outcome}; the first page says: {its.first_page()[:6000]}")
            began = time.monotonic()
    except Unavailable as error:
        return {"skipped": str(error)}

    def is_resolved() -> bool:
        return any(each["key"] == key for each in its.webhook.entries("resolved", began))

    if key is not None and until(is_resolved, RESOLVED_WITHIN, 1):
        outcome["resolved_after"] = round(time.monotonic() - began)
    progress(f"night: {name}: resolved after {outcome['resolved_after']} s")
    return outcome


def _await_reports(its: Shop, expected: Expected, began: float) -> tuple[Any, int | None, int | None]:
    """Returns the alert, and the seconds until it came and until the first page named the cause."""
    alert = alerted = shown = None
    while (alerted is None or shown is None) and (seconds := time.monotonic() - began) <= WITHIN:
        if alert is None:
            alert = next((each for each in its.webhook.entries("problems", began) if _names(each, expected)), None)
            alerted = None if alert is None else round(seconds)
        if shown is None and _is_on_first_page(its, expected):
            shown = round(time.monotonic() - began)
        time.sleep(1)
    return alert, alerted, shown


def _is_on_first_page(its: Shop, expected: Expected) -> bool:
    title = f"{expected.state.replace('-', ' ')} {re.escape(expected.subject)}"
    return bool(re.search(f"{title}.*{expected.cause}", its.first_page()))


def _names(alert: dict[str, Any], expected: Expected) -> bool:
    text = f"{alert['queue']}: {alert['what']}"
    is_about_it = alert["queue"].startswith(expected.subject) and alert["state"].startswith(expected.state)
    common = dict.fromkeys(("consumer", "host", "release"), "") | expected.common
    has_fields = all(re.fullmatch(value, alert["common"].get(kind, "")) for kind, value in common.items())
    return is_about_it and bool(
        has_fields and alert["url"] and re.search(expected.cause, text) and not re.search(expected.wrong, text)
    )


def _healthy(result: Result, seconds: float) -> None:
    with shop() as its, its.condition("bursts"):
        progress(f"night: the healthy shop's dashboard is {its.dashboard}, its logs are in {its.here.folder}")
        routine = (lambda: _deploy(its, f"v1.{events + 1}"), partial(_pause_briefly, its), partial(_scale_up, its))
        end, events = time.monotonic() + seconds, 0
        while (left := end - time.monotonic()) > EVENT_EVERY:
            time.sleep(EVENT_EVERY - 60)
            routine[events % len(routine)]()
            events += 1
            progress(f"night: healthy: {len(its.webhook.received)} alerts so far")
        time.sleep(max(0.0, left))
        # Silence proves nothing unless the alerts work.
        sent = [body["text"] for _, body in its.webhook.received]
        control = FAULTS["dead-letters"](its)
        began = time.monotonic()
        alert, _, _ = _await_reports(its, next(control), began)
    result.note(healthy_seconds=seconds, sent_while_healthy=sent)
    result.at_most("alerts_while_healthy", len(sent), 0)
    result.at_least("alerts_for_a_dead_letter_afterwards", alert is not None, 1)


def _deploy(its: Shop, release: str) -> None:
    for name in (*CONSUMERS, "live"):
        its.deploy(name, release)


def _scale_up(its: Shop) -> None:
    """Gives the idle queue an event, and then a consumer until it is empty, as an autoscaler would."""
    its.python("from soaks.apps.night_shop.jobs import archive_year; archive_year.enqueue(2020)")
    time.sleep(30)
    its.manage("process_queue", "--queue", "archive_year", "--until-empty")


def _pause_briefly(its: Shop) -> None:
    its.manage("postroom", "pause", "newsletters", "--reason", "a migration")
    time.sleep(60)
    its.manage("postroom", "resume", "newsletters")
